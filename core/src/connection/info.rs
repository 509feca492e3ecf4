//! What a server reports about itself in the handshake.

use crate::decimal;
use crate::error::{ConnectionFault, UnsuitableServer};
use crate::resp::Value;

/// What the server reported about itself in the handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerInfo {
    /// The version of the protocol: 3, or 2 if the server refused `HELLO 3`.
    pub protocol: u8,
    /// The kind of server, if it reported one.
    pub server_kind: ServerKind,
    /// The major and the minor version, if the server reported them.
    pub version: Option<(u16, u16)>,
    /// Whether the server reported that it is a replica.
    pub is_replica: bool,
}

/// The kind of server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServerKind {
    /// Redis.
    Redis,
    /// Valkey.
    Valkey,
    /// Another server, or a server that did not report its kind.
    #[default]
    Unknown,
    /// Ruvio.
    Ruvio,
}

/// The role of a server among other servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerMode {
    Standalone,
    Cluster,
    Sentinel,
}

/// Reads the reply to `HELLO`. In RESP3, the reply is a map. In RESP2, it is an array in which keys
/// and values alternate.
///
/// # Errors
/// Fails if the server is a node of a cluster or a Sentinel, unless that is the `accepted` mode.
pub(super) fn server_info(
    reply: &Value<'_>,
    accepted: ServerMode,
) -> Result<ServerInfo, ConnectionFault> {
    let mut info = ServerInfo {
        protocol: 3,
        ..ServerInfo::default()
    };
    let (Value::Map(fields) | Value::Array(fields)) = *reply else {
        return Ok(info);
    };

    let mut mode = None;
    let mut is_dragonfly = false;
    for (key, value) in fields.pairs() {
        match key.as_bytes() {
            Some(b"server") => {
                info.server_kind = match value.as_bytes() {
                    Some(b"redis") => ServerKind::Redis,
                    Some(b"valkey") => ServerKind::Valkey,
                    Some(b"ruvio") => ServerKind::Ruvio,
                    _ => ServerKind::Unknown,
                };
            }
            Some(b"version") => info.version = value.as_bytes().and_then(parse_version),
            Some(b"dragonfly_version") => is_dragonfly = true,
            Some(b"mode") => mode = value.as_bytes(),
            Some(b"role") => {
                info.is_replica = matches!(value.as_bytes(), Some(b"replica" | b"slave"))
            }
            Some(b"proto") => info.protocol = if value.as_int() == Some(2) { 2 } else { 3 },
            _ => {}
        }
    }

    // The mode is judged last, because that needs other fields, which can come in any order.
    Err(ConnectionFault::UnsuitableServer(match mode {
        Some(b"cluster") if accepted != ServerMode::Cluster => UnsuitableServer::Cluster,
        Some(b"sentinel") if accepted != ServerMode::Sentinel => UnsuitableServer::Sentinel,
        // An old Dragonfly says this in a cluster too.
        Some(b"standalone") if is_dragonfly && info.version < Some((7, 0)) => return Ok(info),
        // Another server can get the address of a node. It would accept every key.
        Some(b"standalone") if accepted == ServerMode::Cluster => UnsuitableServer::NoCluster,
        _ => return Ok(info),
    }))
}

/// Returns the server's number for this connection, if `reply` answers `HELLO`.
pub(super) fn connection_id(reply: &Value<'_>) -> Option<u64> {
    let (Value::Map(fields) | Value::Array(fields)) = *reply else {
        return None;
    };
    let (_, id) = fields
        .pairs()
        .find(|(key, _)| matches!(key.as_bytes(), Some(b"id")))?;
    u64::try_from(id.as_int()?).ok()
}

/// Parses the version of a server: `8.6.3` is `(8, 6)`.
fn parse_version(text: &[u8]) -> Option<(u16, u16)> {
    let mut parts = text.split(|byte| *byte == b'.');
    let mut number = || u16::try_from(decimal::parse::<u64>(parts.next()?)?).ok();
    Some((number()?, number()?))
}
