//! The target `url`.

use tenure_client::Config;

/// Parses a connection string. Nothing panics, and what surrounds the string does not change its
/// locks.
pub fn url(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let _ = Config::for_store("other", &text);
    // Whatever characters a password has, neither an error nor a description shows its end.
    if !text.contains("hunter") {
        for scheme in [
            "postgres",
            "mysql",
            "redis",
            "redis+cluster",
            "redis+sentinel",
        ] {
            let path = if scheme.ends_with("sentinel") {
                "name"
            } else {
                "1"
            };
            let shown =
                match Config::from_url(&format!("{scheme}://me:{text}hunter@db.example/{path}")) {
                    Ok(config) => format!("{config:?}"),
                    Err(error) => format!("{error} {error:?}"),
                };
            // After a complete URL, the rest is no password.
            assert!(!shown.contains("hunter") || text.contains('?'), "{shown}");
        }
    }
    let Ok(config) = Config::from_url(&text) else {
        return;
    };
    let locks = config.describe();
    assert!(!locks.contains(char::is_control), "{locks:?}");
    assert!(config.store_kind() != "memory" || text.to_ascii_lowercase().contains("memory:"));
    let wrapped = format!("\u{feff} \t{}\r\n", text.trim_start_matches('\u{feff}'));
    if wrapped.len() <= 16 * 1024 {
        assert_eq!(Config::from_url(&wrapped).unwrap().describe(), locks);
    }
}
