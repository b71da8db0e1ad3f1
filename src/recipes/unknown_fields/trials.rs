//! Finds out what a type makes of variations of a document.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::complaint::Complaint;
use super::{Json, MergeError, Order};

/// How many bytes one step may decode.
const MAX_TESTED_BYTES: usize = 256 << 20;

/// The bytes that one step has decoded.
#[derive(Default)]
pub(super) struct Budget(usize);

impl Budget {
    pub(super) fn spend(&mut self, text: &str) -> Result<(), MergeError> {
        self.0 += text.len();
        if self.0 > MAX_TESTED_BYTES { Err(MergeError::TooManySpellings) } else { Ok(()) }
    }

    /// Whether there is room for trials that are not essential.
    pub(super) fn has_spare(&self) -> bool {
        self.0 < MAX_TESTED_BYTES / 2
    }
}

/// What a variation decodes to, compared with the document itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Same,
    Different,
    Invalid,
}

/// How much of two decoded values can be compared.
#[derive(Clone, Copy)]
enum Precision {
    Content,
    /// The type writes something that it does not read, such as the time.
    Structure,
    /// The type does not read its own JSON, or varies even the structure.
    Validity,
}

/// Compares variations of one document.
pub(super) struct Trials<'a> {
    document: &'a str,
    rewritten: fn(&str) -> Option<Vec<u8>>,
    complaint: fn(&str) -> Complaint,
    precision: Precision,
    expected: Option<String>,
    pub(super) budget: Budget,
}

impl<'a> Trials<'a> {
    pub(super) fn new<T: Serialize + DeserializeOwned>(document: &'a str) -> Self {
        let mut trials = Trials {
            document,
            rewritten: rewritten::<T>,
            complaint: Complaint::of::<T>,
            precision: Precision::Content,
            expected: None,
            budget: Budget::default(),
        };
        trials.expected = trials.decoded(document);
        trials
    }

    pub(super) fn run(&mut self, variation: &str) -> Result<Outcome, MergeError> {
        self.budget.spend(variation)?;
        loop {
            let Some(found) = self.decoded(variation) else { return Ok(Outcome::Invalid) };
            if self.expected.as_ref() == Some(&found) {
                return Ok(Outcome::Same);
            }
            // A clock can tick at any time, so the document is the control of each difference.
            if self.expected.is_some() && self.decoded(self.document) == self.expected {
                return Ok(Outcome::Different);
            }
            self.precision = match self.precision {
                Precision::Content => Precision::Structure,
                Precision::Structure => Precision::Validity,
                Precision::Validity => return Ok(Outcome::Same),
            };
            self.expected = self.decoded(self.document);
        }
    }

    pub(super) fn complaint(&mut self, variation: &str) -> Result<Complaint, MergeError> {
        self.budget.spend(variation)?;
        Ok((self.complaint)(variation))
    }

    /// Returns a text that is equal for documents that decode to the same value.
    fn decoded(&self, text: &str) -> Option<String> {
        let json = (self.rewritten)(text)?;
        let json = Json::parse(&json).ok()?;
        Some(match self.precision {
            Precision::Content => json.content(Order::Ignored),
            Precision::Structure => json.content_without(Order::Ignored, &|_, _| true),
            Precision::Validity => String::new(),
        })
    }
}

/// Returns the JSON of the `T` that `text` decodes to.
pub(super) fn rewritten<T: Serialize + DeserializeOwned>(text: &str) -> Option<Vec<u8>> {
    serde_json::to_vec(&serde_json::from_str::<T>(text).ok()?).ok()
}
