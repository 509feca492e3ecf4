//! Checks the server for settings that endanger locks.
//!
//! The checks run after each handshake. If
//! [`RedisConfig::refuse_server_that_may_evict_keys`](super::RedisConfig::refuse_server_that_may_evict_keys)
//! is set, the client checks the server's eviction policy before it uses the server for locks.

use alloc::vec::Vec;
use core::time::Duration;

use super::ConnectionEvent;
use super::events::ConnectionEvents;
use crate::commands::{InfoSection, Risk};
use crate::connection::ServerInfo;
use crate::decimal;
use crate::error::{ConnectionFault, ServerError, UnsuitableServer};
use crate::resp::Value;

/// The reason to end a connection, and the error message.
pub(super) type FaultWithText = (ConnectionFault, Vec<u8>);

/// Tracks which server settings the client still has to check on this connection, and which risky
/// settings it has already reported.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerChecks {
    /// The sections of `INFO` that the client still has to request. It sends these requests when it
    /// has no other commands to send.
    pub(super) pending_sections: Vec<InfoSection>,
    /// The server whose uptime or eviction policy is being checked. The client uses the server only
    /// after these checks.
    pub(super) server_being_checked: Option<ServerInfo>,
    /// The first half of the check of the uptime.
    pub(super) data_source: DataSource,
    reported_eviction_risk: Option<Risk>,
    reported_persistence_risk: Option<Risk>,
}

impl ServerChecks {
    /// Ends the checks, because the connection has ended.
    pub(super) fn clear(&mut self) {
        self.pending_sections.clear();
        self.server_being_checked = None;
    }

    /// Handles the reply to an `INFO` command that checks the server's settings. A client may have
    /// to check the eviction policy before it uses the server. If this reply passes that check,
    /// this method returns the [`ServerInfo`].
    ///
    /// # Errors
    /// Fails if the server does not pass the check of its eviction policy. The error contains the
    /// reason and a message.
    pub(super) fn handle_reply(
        &mut self,
        section: InfoSection,
        reply: &Value<'_>,
        events: &mut ConnectionEvents,
    ) -> Result<Option<ServerInfo>, FaultWithText> {
        let risk = section.risk(reply);
        let server_being_checked = self.server_being_checked.take();
        let refusal = server_being_checked.and_then(|_| reason_to_refuse(reply, &risk));
        // Report a risky server setting only if it has changed since the last check. Report nothing
        // if the reply does not show the setting.
        if let Some(risk) = risk {
            let last_reported = match section {
                InfoSection::Memory => &mut self.reported_eviction_risk,
                InfoSection::Persistence => &mut self.reported_persistence_risk,
            };
            if *last_reported != risk {
                last_reported.clone_from(&risk);
                events.queue.extend(risk.map(ConnectionEvent::Risk));
            }
        }
        refusal.map_or(Ok(server_being_checked), Err)
    }
}

/// Where the data of a server has come from at its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DataSource {
    #[default]
    Unknown,
    /// The server does not show it until its data is loaded.
    Loading,
    AppendOnlyFile,
}

impl DataSource {
    /// Reads the reply to `INFO persistence`. The base of the file has a size only after a start
    /// from it, or after a rewrite. `aof_enabled` is also set on a server that has lost its disk.
    #[cold]
    #[inline(never)]
    pub(super) fn of(reply: &Value<'_>) -> DataSource {
        if number(reply, b"loading:") == Some(1) {
            DataSource::Loading
        } else if number(reply, b"aof_base_size:") > Some(0)
            && number(reply, b"aof_rewrites:") == Some(0)
        {
            DataSource::AppendOnlyFile
        } else {
            DataSource::Unknown
        }
    }
}

/// Reads the number after `name` in a reply to `INFO`.
#[inline(never)]
fn number(reply: &Value<'_>, name: &[u8]) -> Option<u64> {
    let mut lines = reply.as_bytes()?.split(u8::is_ascii_whitespace);
    lines.find_map(|line| decimal::parse(line.strip_prefix(name)?))
}

/// Reads the uptime from the reply to `INFO server`.
#[cold]
#[inline(never)]
pub(super) fn uptime(reply: &Value<'_>) -> Result<Duration, FaultWithText> {
    let seconds = number(reply, b"uptime_in_seconds:");
    seconds.map(Duration::from_secs).ok_or_else(|| {
        let text = reply.error().unwrap_or_default();
        let fault = match ServerError::of(text) {
            error if error.is_temporary() => ConnectionFault::Handshake(error),
            _ => ConnectionFault::UnsuitableServer(UnsuitableServer::UptimeUnknown),
        };
        (fault, text.to_vec())
    })
}

/// Checks the reply to `INFO memory`. If the client must refuse the server, returns the fault and
/// an error message.
fn reason_to_refuse(reply: &Value<'_>, risk: &Option<Option<Risk>>) -> Option<FaultWithText> {
    let text = reply.error().unwrap_or_default();
    let (reason, text) = match (risk, ServerError::of(text)) {
        (Some(Some(Risk::MayEvictKeys { policy, .. })), _) => {
            let setting = [b"maxmemory-policy ", policy.as_bytes()].concat();
            (UnsuitableServer::MayEvictKeys, setting)
        }
        (Some(_), _) => return None,
        (None, error) if error.is_temporary() => {
            return Some((ConnectionFault::Handshake(error), text.to_vec()));
        }
        (None, _) => (UnsuitableServer::EvictionUnknown, text.to_vec()),
    };
    Some((ConnectionFault::UnsuitableServer(reason), text))
}
