//! The table of binary formats that `decode` recognizes in the nodes of HBase, Vitess and other systems.
//!
//! To add a format, add a row to [`FORMATS`]: a name, the paths where it occurs, and a decoder.

use FormatPaths::{Anywhere, Below, Named};
use bytes::Buf as _;
use zkcells::ZkPath;

use super::protobuf::Type::{Enum, Float, Hex, Message, Number, Text};
use super::protobuf::{Fields, Type};
use super::{Compression, java, protobuf};

/// The paths at which a format is tried.
enum FormatPaths {
    Anywhere,
    /// The nodes with one of these names.
    Named(&'static [&'static str]),
    /// The nodes whose path contains this text.
    Below(&'static str),
}

/// Returns the text for data, or `None` if the data has another format.
type Decoder = fn(&[u8]) -> Option<String>;

const HADOOP: FormatPaths = Named(&["ActiveStandbyElectorLock", "ActiveBreadCrumb"]);

/// The formats with their names. The first one that fits is used.
const FORMATS: &[(&str, FormatPaths, Decoder)] = &[
    ("flink", Named(&["connection_info"]), java::flink_leader),
    ("flink", Named(&["checkpoint_id_counter"]), int32),
    ("java", Anywhere, java::strings),
    ("nifi", Below("/components/"), java::nifi_state),
    ("hbase", Named(&["master", "meta-region-server"]), |data| hbase(data, HBASE_SERVER)),
    ("hbase", Below("/backup-masters/"), |data| hbase(data, HBASE_SERVER)),
    ("hbase", Anywhere, |data| hbase(data, &[])),
    // HDFS and YARN use the same node names below configurable parents. Only HDFS has a host field.
    ("hdfs", HADOOP, |data| protobuf::text(data, HDFS).filter(|text| text.contains("\nhost: "))),
    ("yarn", HADOOP, |data| protobuf::text(data, YARN)),
    ("vitess", Named(&["CellInfo"]), |data| protobuf::text(data, CELL_INFO)),
    ("vitess", Named(&["CellsAlias"]), |data| protobuf::text(data, &[(2, "cells", Text)])),
    ("vitess", Named(&["Keyspace"]), |data| protobuf::text(data, KEYSPACE)),
    ("vitess", Named(&["Shard"]), |data| protobuf::text(data, SHARD)),
    ("vitess", Named(&["ShardReplication"]), |data| protobuf::text(data, REPLICATION)),
    ("vitess", Named(&["SrvKeyspace"]), |data| protobuf::text(data, SRV_KEYSPACE)),
    ("vitess", Named(&["Tablet"]), |data| protobuf::text(data, TABLET)),
    ("vitess", Named(&["VSchema"]), |data| protobuf::text(data, VSCHEMA)),
    ("vitess", Named(&["SrvVSchema"]), |data| protobuf::text(data, SRV_VSCHEMA)),
    ("vitess", Named(&["RoutingRules"]), |data| protobuf::text(data, ROUTING_RULES)),
    ("vitess", Named(&["ShardRoutingRules"]), |data| protobuf::text(data, SHARD_RULES)),
    ("vitess", Named(&["MirrorRules"]), |data| protobuf::text(data, MIRROR_RULES)),
    ("vitess", Below("/routing_rules/keyspace/"), |data| protobuf::text(data, KEYSPACE_RULES)),
    ("pulsar", Below("/managed-ledgers/"), pulsar),
    ("bookkeeper", Anywhere, bookkeeper),
];

const HBASE_SERVER: Fields =
    &[(1, "server", Message(&[(1, "host", Text), (2, "port", Number), (3, "start", Number)]))];
const HDFS: Fields = &[
    (1, "nameservice", Text),
    (2, "namenode", Text),
    (3, "host", Text),
    (4, "port", Number),
    (5, "zkfc_port", Number),
];
const YARN: Fields = &[(1, "cluster", Text), (2, "resource_manager", Text)];

const BOOL: Type = Enum(&["false", "true"]);
const TEXT_ENTRY: Type = Message(&[(1, "key", Text), (2, "value", Text)]);
const ALIAS: Type = Message(&[(1, "cell", Text), (2, "uid", Number)]);
const KEY_RANGE: Type = Message(&[(1, "start", Hex), (2, "end", Hex)]);
const TIME: Type = Message(&[(1, "seconds", Number), (2, "nanoseconds", Number)]);
const TABLET_TYPE: Type = Enum(&[
    "UNKNOWN",
    "PRIMARY",
    "REPLICA",
    "RDONLY",
    "SPARE",
    "EXPERIMENTAL",
    "BACKUP",
    "RESTORE",
    "DRAINED",
]);
const CELL_INFO: Fields = &[(1, "server_address", Text), (2, "root", Text)];
const THROTTLED_APP: Type = Message(&[
    (1, "name", Text),
    (2, "ratio", Float),
    (3, "expires_at", TIME),
    (4, "exempt", BOOL),
]);
const METRIC_NAMES: Type = Message(&[(1, "names", Text)]);
const THROTTLER: Fields = &[
    (1, "enabled", BOOL),
    (2, "threshold", Float),
    (3, "custom_query", Text),
    (4, "check_as_check_self", BOOL),
    (5, "throttled_apps", Message(&[(1, "key", Text), (2, "value", THROTTLED_APP)])),
    (6, "app_checked_metrics", Message(&[(1, "key", Text), (2, "value", METRIC_NAMES)])),
    (7, "metric_thresholds", Message(&[(1, "key", Text), (2, "value", Float)])),
];
const KEYSPACE: Fields = &[
    (5, "keyspace_type", Enum(&["NORMAL", "SNAPSHOT"])),
    (6, "base_keyspace", Text),
    (7, "snapshot_time", TIME),
    (8, "durability_policy", Text),
    (9, "throttler_config", Message(THROTTLER)),
    (10, "sidecar_db_name", Text),
];
const SHARD: Fields = &[
    (1, "primary_alias", ALIAS),
    (2, "key_range", KEY_RANGE),
    (4, "source_shards", Message(&[(1, "uid", Number), (2, "keyspace", Text), (3, "shard", Text)])),
    (6, "tablet_controls", Message(&[(1, "tablet_type", TABLET_TYPE), (4, "denied_tables", Text)])),
    (7, "is_primary_serving", BOOL),
    (8, "primary_term_start_time", TIME),
];
const REPLICATION: Fields = &[(1, "nodes", Message(&[(1, "tablet_alias", ALIAS)]))];
const PARTITION: Fields = &[
    (1, "served_type", TABLET_TYPE),
    (2, "shard_references", Message(&[(1, "name", Text), (2, "key_range", KEY_RANGE)])),
];
const SRV_KEYSPACE: Fields =
    &[(1, "partitions", Message(PARTITION)), (6, "throttler_config", Message(THROTTLER))];
const TABLET: Fields = &[
    (1, "alias", ALIAS),
    (2, "hostname", Text),
    (4, "port_map", Message(&[(1, "key", Text), (2, "value", Number)])),
    (5, "keyspace", Text),
    (6, "shard", Text),
    (7, "key_range", KEY_RANGE),
    (8, "type", TABLET_TYPE),
    (9, "db_name_override", Text),
    (10, "tags", TEXT_ENTRY),
    (12, "mysql_hostname", Text),
    (13, "mysql_port", Number),
    (14, "primary_term_start_time", TIME),
    (16, "default_conn_collation", Number),
    (17, "tablet_start_time", TIME),
];
const VINDEX: Fields = &[(1, "type", Text), (2, "params", TEXT_ENTRY), (3, "owner", Text)];
const COLUMN: Fields = &[
    (1, "name", Text),
    (2, "type", Number),
    (3, "invisible", BOOL),
    (4, "default", Text),
    (5, "collation_name", Text),
    (6, "size", Number),
    (7, "scale", Number),
    (8, "nullable", BOOL),
    (9, "values", Text),
];
const COLUMN_VINDEX: Fields = &[(1, "column", Text), (2, "name", Text), (3, "columns", Text)];
const TABLE: Fields = &[
    (1, "type", Text),
    (2, "column_vindexes", Message(COLUMN_VINDEX)),
    (3, "auto_increment", Message(&[(1, "column", Text), (2, "sequence", Text)])),
    (4, "columns", Message(COLUMN)),
    (5, "pinned", Text),
    (6, "column_list_authoritative", BOOL),
    (7, "source", Text),
];
const TENANTS: Fields = &[(1, "tenant_id_column_name", Text), (2, "tenant_id_column_type", Number)];
const VSCHEMA: Fields = &[
    (1, "sharded", BOOL),
    (2, "vindexes", Message(&[(1, "key", Text), (2, "value", Message(VINDEX))])),
    (3, "tables", Message(&[(1, "key", Text), (2, "value", Message(TABLE))])),
    (4, "require_explicit_routing", BOOL),
    (5, "foreign_key_mode", Enum(&["unspecified", "disallow", "unmanaged", "managed"])),
    (6, "multi_tenant_spec", Message(TENANTS)),
    (7, "prevent_cross_keyspace_reads", BOOL),
];
const ROUTING_RULES: Fields =
    &[(1, "rules", Message(&[(1, "from_table", Text), (2, "to_tables", Text)]))];
const SHARD_RULE: Fields =
    &[(1, "from_keyspace", Text), (2, "to_keyspace", Text), (3, "shard", Text)];
const SHARD_RULES: Fields = &[(1, "rules", Message(SHARD_RULE))];
const KEYSPACE_RULES: Fields =
    &[(1, "rules", Message(&[(1, "from_keyspace", Text), (2, "to_keyspace", Text)]))];
const MIRROR_RULE: Fields =
    &[(1, "from_table", Text), (2, "to_table", Text), (3, "percent", Float)];
const MIRROR_RULES: Fields = &[(1, "rules", Message(MIRROR_RULE))];
const SRV_VSCHEMA: Fields = &[
    (1, "keyspaces", Message(&[(1, "key", Text), (2, "value", Message(VSCHEMA))])),
    (2, "routing_rules", Message(ROUTING_RULES)),
    (3, "shard_routing_rules", Message(SHARD_RULES)),
    (4, "keyspace_routing_rules", Message(KEYSPACE_RULES)),
    (5, "mirror_rules", Message(MIRROR_RULES)),
];

const LEDGER: Fields =
    &[(1, "id", Number), (2, "entries", Number), (3, "size", Number), (4, "timestamp", Number)];
const CURSOR: Fields = &[
    (1, "cursor_ledger", Number),
    (2, "mark_delete_ledger", Number),
    (3, "mark_delete_entry", Number),
];

/// Returns the name of the format of `data`, and its text.
pub(super) fn decode(path: &ZkPath, data: &[u8]) -> Option<(&'static str, String)> {
    let name = path.name();
    let mut candidates = FORMATS.iter().filter(|(_, path_filter, _)| match path_filter {
        Anywhere => true,
        Named(names) => names.contains(&name),
        Below(part) => path.as_str().contains(part),
    });
    candidates.find_map(|(format, _, decoder)| Some((*format, decoder(data)?)))
}

fn int32(data: &[u8]) -> Option<String> {
    Some(format!("{}\n", i32::from_be_bytes(data.try_into().ok()?)))
}

/// Returns the bytes after `magic`, a length of four bytes, and a header of that length.
fn after_header<'a>(data: &'a [u8], magic: &[u8]) -> Option<&'a [u8]> {
    let mut rest = data.strip_prefix(magic)?;
    let length = usize::try_from(rest.try_get_u32().ok()?).ok()?;
    rest.get(length..)
}

fn hbase(data: &[u8], fields: Fields) -> Option<String> {
    protobuf::text(after_header(data, b"\xff").unwrap_or(data).strip_prefix(b"PBUF")?, fields)
}

fn pulsar(data: &[u8]) -> Option<String> {
    let unpacked = after_header(data, b"\x47\x78").and_then(Compression::unpack);
    let data = unpacked.as_ref().map_or(data, |(_, content)| content);
    protobuf::text(data, &[(1, "ledger", Message(LEDGER))]).or_else(|| protobuf::text(data, CURSOR))
}

/// Decodes BookKeeper's ledger metadata of version 3. Earlier versions are plain text.
fn bookkeeper(data: &[u8]) -> Option<String> {
    let mut rest = data.strip_prefix(b"BookieMetadataFormatVersion\t3\n")?;
    protobuf::text(protobuf::take_delimited(&mut rest)?, &[])
}
