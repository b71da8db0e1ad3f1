//! Puts the advice in the library's messages into the subcommands and flags of `zk`.

use zkcells::Remedy;

/// Returns the subcommand or flag for `remedy`.
pub(super) fn wording(remedy: Remedy<'_>) -> Option<String> {
    Some(match remedy {
        Remedy::AcceptLoss => "--accept-loss".into(),
        Remedy::AddCell => "`zk cells add NAME HOST:PORT`".into(),
        Remedy::AllowReadOnly => "--allow-read-only".into(),
        Remedy::Authenticate => "--auth".into(),
        Remedy::CompareReplicas(cell) => format!("`zk global diff /zk/{cell}`"),
        Remedy::ConfigFile => "--config".into(),
        Remedy::CreateNode(path) => format!("`zk touch {path}`"),
        Remedy::CreateNodeWithParents(path) => format!("`zk touch -p {path}`"),
        Remedy::ExcludePath => "--exclude".into(),
        Remedy::HashPassword => {
            "`zk acl set -n --show-secrets digest:USER:PERMISSIONS PATH`".into()
        }
        Remedy::IgnoreAcls => "--no-acl".into(),
        Remedy::IgnoreCounters => "--no-counters of zk sync, diff or restore".into(),
        Remedy::Init(cell) => format!("`zk global init {cell}`"),
        Remedy::LocalCell => "--local-cell".into(),
        Remedy::Layout(None) => "`--names`".into(),
        Remedy::Layout(Some(name)) => {
            format!("`--names {name}`")
        }
        Remedy::MaxRequest => "--max-request".into(),
        Remedy::OldPrimaryIsOff => "--old-primary-is-off".into(),
        Remedy::OneEnsemble => "`zk --server HOST:PORT`".into(),
        Remedy::Promote(cell, None) => format!("`zk global promote {cell}`"),
        Remedy::Promote(cell, Some(number)) => format!("`zk global promote {cell} {number}`"),
        Remedy::Redefine(cell) => format!("`zk global init {cell} --redefine`"),
        Remedy::RemoveEnsembles(cell) => format!("`zk global init {cell} --removed-are-off`"),
        Remedy::RemovedAreOff => "--removed-are-off".into(),
        Remedy::RepairReplicas(cell) => format!("`zk global repair --yes /zk/{cell}`"),
        Remedy::Replicate(cell) => format!("`zk global follow {cell}`"),
        Remedy::ReplicationStatus(cell) => format!("`zk global status {cell}`"),
        Remedy::Semaphore => "`--permits`".into(),
        Remedy::TakeOver(cell) => format!("`zk global init {cell} --take-over`"),
        Remedy::Tls => "--tls".into(),
        Remedy::TlsCaPassword => "--tls-ca-password-file".into(),
        Remedy::TlsPassword => "--tls-password-file".into(),
        Remedy::TlsServerName => "--tls-server-name".into(),
        Remedy::WriteNode => "zk touch".into(),
        _ => return None,
    })
}
