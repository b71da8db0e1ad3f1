//! Data versions that applications use as counters.

use super::scan::Entry;

/// Which data versions [`diff`](super::diff()) compares. A version can only be raised, by one write for each step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Versions {
    /// No version is compared.
    Ignored,
    /// The versions that applications are known to use as counters:
    ///
    /// - Kafka's `brokers/seqid`, from which new brokers get their ids.
    /// - The `metadata` node of a replicated ClickHouse table, which numbers its schema changes
    ///   (ClickHouse issue 17957).
    #[default]
    Counters,
    /// The version of every node is compared.
    All,
}

impl Versions {
    /// Whether this setting compares the version of `node`.
    pub fn include(self, node: &Entry) -> bool {
        match self {
            Versions::Ignored => false,
            Versions::Counters => {
                node.path.as_str().ends_with("/brokers/seqid")
                    || (node.path.name() == "metadata"
                        && node.data.starts_with(b"metadata format version:"))
            }
            Versions::All => true,
        }
    }
}
