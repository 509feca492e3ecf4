//! The commands that describe a server: `INFO`, `CONFIG GET` and `TIME`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use tenure_core::time::Tick;

use super::keys::{ServerModel, ServerReply};
use super::scan::matches;
use super::{Server, ServerMode};

/// The settings that `CONFIG GET` returns.
pub(crate) type ServerSettings = BTreeMap<String, String>;

/// Returns the settings of a server without a configuration file.
pub(crate) fn defaults() -> ServerSettings {
    let settings = [
        ("appendonly", "no"),
        ("maxmemory-policy", "noeviction"),
        ("save", "3600 1 300 100 60 10000"),
    ];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
    settings.into()
}

impl Server {
    /// `CONFIG GET name-or-pattern..`
    pub(crate) fn config_get(&self, wanted: &[Vec<u8>]) -> ServerReply {
        let mut found = BTreeMap::new();
        for wanted in wanted {
            let pattern = wanted.to_ascii_lowercase();
            let is_literal = !wanted.iter().any(|byte| b"*?[".contains(byte));
            for (name, value) in &self.settings {
                if matches(&pattern, name.as_bytes()) {
                    // If the argument is not a pattern, the reply keeps its upper and lower case.
                    let spelled = if is_literal {
                        String::from_utf8_lossy(wanted).into_owned()
                    } else {
                        name.clone()
                    };
                    found.insert(name, (spelled, value.clone()));
                }
            }
        }
        ServerReply::Map(found.into_values().collect())
    }

    /// `INFO [section..]`. Returns only the lines that a client may read.
    pub(crate) fn info(&self, wanted: &[Vec<u8>], now: Tick) -> ServerReply {
        let mut text = String::new();
        let sections = ["Server", "Memory", "Persistence", "Replication"];
        for section in sections {
            let all = ["default", "all", "everything"];
            let is_wanted = wanted.is_empty()
                || wanted.iter().any(|wanted| {
                    let mut names = all.iter().chain([&section]);
                    names.any(|name| wanted.eq_ignore_ascii_case(name.as_bytes()))
                });
            if !is_wanted {
                continue;
            }
            if !text.is_empty() {
                text.push_str("\r\n");
            }
            let _ = write!(text, "# {section}\r\n");
            for (name, value) in self.lines(section, now) {
                let _ = write!(text, "{name}:{value}\r\n");
            }
            // A frozen replica stays online for a minute.
            for at in (0..self.replicas.len()).filter(|_| section == "Replication") {
                let _ = write!(text, "slave{at}:ip=replica{at},state=online,offset=1\r\n");
            }
        }
        ServerReply::Text(text)
    }

    fn lines(&self, section: &str, now: Tick) -> Vec<(&'static str, String)> {
        let setting = |name: &str| self.settings.get(name).cloned().unwrap_or_default();
        let flag = |is: bool| u8::from(is).to_string();
        match section {
            "Server" => {
                let uptime = now.saturating_since(self.started).as_secs().to_string();
                let mut lines = match self.server_model {
                    ServerModel::Redis7 => vec![("redis_version", "7.0.15".to_owned())],
                    ServerModel::Redis8 => vec![("redis_version", "8.6.3".to_owned())],
                    // Valkey also reports a Redis version, for clients that do not know Valkey.
                    ServerModel::Valkey8 | ServerModel::Valkey9 => vec![
                        ("redis_version", "7.2.4".to_owned()),
                        ("server_name", "valkey".to_owned()),
                        ("valkey_version", self.version().to_owned()),
                    ],
                };
                let mode = match self.server_model {
                    ServerModel::Redis7 | ServerModel::Redis8 => "redis_mode",
                    ServerModel::Valkey8 | ServerModel::Valkey9 => "server_mode",
                };
                lines.push((mode, "standalone".to_owned()));
                lines.push(("run_id", format!("{:040x}", self.run_id())));
                lines.push(("uptime_in_seconds", uptime));
                lines
            }
            "Memory" => vec![("maxmemory_policy", setting("maxmemory-policy"))],
            "Persistence" => {
                let is_loading = self.server_mode == ServerMode::Loading;
                let mut lines = vec![
                    ("loading", flag(is_loading)),
                    ("rdb_last_bgsave_status", "ok".to_owned()),
                    ("aof_enabled", flag(self.has_aof())),
                    ("aof_last_write_status", "ok".to_owned()),
                    ("aof_rewrites", "0".to_owned()),
                ];
                let base_size = flag(self.has_replayed_log && !is_loading);
                lines.extend(self.has_aof().then_some(("aof_base_size", base_size)));
                lines
            }
            _ => match self.server_mode {
                ServerMode::ReadOnly => vec![
                    ("role", "slave".to_owned()),
                    ("master_link_status", "up".to_owned()),
                ],
                ServerMode::MasterDown => vec![
                    ("role", "slave".to_owned()),
                    ("master_link_status", "down".to_owned()),
                ],
                _ => vec![
                    ("role", "master".to_owned()),
                    ("connected_slaves", self.replicas.len().to_string()),
                ],
            },
        }
    }

    /// `TIME`: seconds and microseconds.
    pub(crate) fn time(&self, now: Tick) -> ServerReply {
        let micros = self.clock.read(now);
        let parts = [micros / 1_000_000, micros % 1_000_000];
        ServerReply::Array(
            parts
                .map(|part| ServerReply::Bulk(part.to_string().into_bytes()))
                .into(),
        )
    }

    /// Returns an ID that differs between servers and changes at every restart.
    fn run_id(&self) -> u128 {
        let seed = u128::from(self.number) << 64 | u128::from(self.restarts);
        (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock::MachineClock;

    #[test]
    fn info_reports_the_actual_state_of_the_server() {
        let clock = MachineClock::new(Tick::ZERO, Duration::ZERO, 0);
        let mut server = Server::new(ServerModel::Valkey9, clock);
        let now = Tick::ZERO + Duration::from_secs(70);
        let has_line = |server: &Server, line: &str| match server.info(&[], now) {
            ServerReply::Text(text) => text.lines().any(|actual| actual == line),
            _ => false,
        };
        for line in [
            "role:master",
            "aof_enabled:0",
            "loading:0",
            "uptime_in_seconds:70",
        ] {
            assert!(has_line(&server, line), "{line}");
        }
        server
            .settings
            .insert("appendonly".to_owned(), "yes".to_owned());
        assert!(has_line(&server, "aof_enabled:1"));
        server.server_mode = ServerMode::ReadOnly;
        assert!(has_line(&server, "role:slave"));
        server.server_mode = ServerMode::MasterDown;
        assert!(has_line(&server, "master_link_status:down"));
        let before = server.run_id();
        server.restarts += 1;
        assert_ne!(server.run_id(), before);
    }
}
