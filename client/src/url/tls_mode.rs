//! Decides from the parameters of a URL whether the connection is encrypted, and what is checked.

use super::settings::Settings;

/// How a connection is protected, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsMode {
    /// Does not encrypt.
    Off,
    /// Encrypts if the server offers it, and checks nothing.
    Prefer,
    /// Always encrypts, and checks nothing.
    EncryptOnly,
    /// Checks that a trusted authority has signed the certificate, but not its name.
    VerifyChain,
    /// Checks the authority and the name of the certificate.
    #[default]
    VerifyFull,
}

/// The settings that name a mode.
const REQUESTS: [&str; 5] = [
    "sslmode",
    "ssl",
    "require_ssl",
    "sslaccept",
    "encrypt_request",
];
/// The settings that make sense only with TLS.
const DETAILS: [&str; 4] = ["ca", "cert", "key", "server_name"];

impl TlsMode {
    const ALL: [TlsMode; 5] = [
        Self::Off,
        Self::Prefer,
        Self::EncryptOnly,
        Self::VerifyChain,
        Self::VerifyFull,
    ];

    /// Returns the value of the parameter `tls` for this mode.
    pub(crate) fn name(self) -> &'static str {
        match self {
            TlsMode::Off => "off",
            TlsMode::Prefer => "prefer",
            TlsMode::EncryptOnly => "encrypt-only",
            TlsMode::VerifyChain => "verify-chain",
            TlsMode::VerifyFull => "verify-full",
        }
    }

    /// Returns whether the client asks the server for TLS.
    pub fn uses_tls(self) -> bool {
        match self {
            TlsMode::Off => false,
            TlsMode::Prefer | TlsMode::EncryptOnly | TlsMode::VerifyChain | TlsMode::VerifyFull => {
                true
            }
        }
    }

    /// Returns the mode for a value of the parameter `tls`.
    pub fn named(name: &str) -> Option<TlsMode> {
        TlsMode::ALL.into_iter().find(|mode| mode.name() == name)
    }

    /// Returns the mode that [`resolve`] has stored.
    pub(crate) fn of(settings: &Settings) -> TlsMode {
        settings
            .get("tls")
            .and_then(TlsMode::named)
            .unwrap_or(TlsMode::Off)
    }
}

/// Returns whether the settings say anything about TLS.
pub(super) fn is_mentioned(settings: &Settings) -> bool {
    let mut names = REQUESTS.iter().chain(&DETAILS).chain(&["tls"]);
    names.any(|name| settings.get(name).is_some())
}

/// Returns whether the settings name a file for TLS or the name in the certificate, or ask for a
/// check.
pub(super) fn has_details(settings: &Settings) -> bool {
    DETAILS.iter().any(|name| settings.get(name).is_some()) || asks_for_checks(settings)
}

fn asks_for_checks(settings: &Settings) -> bool {
    [settings.get("verify_ca"), settings.get("verify_identity")].contains(&Some("true"))
}

/// Stores the mode in the setting `tls`. That parameter wins over the others. Among them, the
/// strongest wins.
pub(super) fn resolve(settings: &mut Settings, default: TlsMode) -> Result<TlsMode, String> {
    let explicit = settings.get("tls").and_then(TlsMode::named);
    let mode = explicit.unwrap_or_else(|| requested(settings, default));
    let is_off = |name| settings.get(name) == Some("false");
    let is_contradicted = match settings.get("sslmode").or(settings.get("ssl")) {
        Some("verify-full") => is_off("verify_ca") || is_off("verify_identity"),
        Some("verify-ca") => is_off("verify_ca"),
        _ => false,
    };
    if is_contradicted && explicit.is_none() {
        return Err(
            "`sslmode` asks to check the certificate, but another parameter turns the check off; \
             remove one of them"
                .into(),
        );
    }
    if explicit == Some(TlsMode::Prefer) && settings.get("ca").is_some() {
        return Err(
            "tls=prefer checks nothing, but the URL names an authority; write tls=verify-full, or \
             remove the authority"
                .into(),
        );
    }
    if let Some(name) = DETAILS
        .iter()
        .find(|name| mode != TlsMode::Off && settings.get(name) == Some(""))
    {
        return Err(format!(
            "the URL gives `{name}` no value; write {name}=.., or remove it"
        ));
    }
    if mode != TlsMode::Off && settings.get("cert").is_some() != settings.get("key").is_some() {
        return Err(
            "the URL has only one of cert and key (sslcert and sslkey): a client certificate needs \
             both files. For the certificate of the server's authority, write ca (sslrootcert)"
                .into(),
        );
    }
    if settings.get("ca") == Some("system") {
        settings.remove("ca");
    }
    settings.set("tls", mode.name());
    Ok(mode)
}

fn requested(settings: &Settings, default: TlsMode) -> TlsMode {
    let is = |name, value| settings.get(name) == Some(value);
    // Anybody can get a certificate from an authority of the system, so the chain alone proves
    // nothing there.
    let has_own_authority = settings.get("ca").is_some_and(|ca| ca != "system");
    let mode = |word| match word {
        "verify-ca" if has_own_authority => TlsMode::VerifyChain,
        "require" if is("libpq", "true") && has_own_authority => TlsMode::VerifyChain,
        "require" if is("libpq", "true") => TlsMode::EncryptOnly,
        "encrypt-only" if has_own_authority => TlsMode::VerifyChain,
        word => TlsMode::named(word).unwrap_or(TlsMode::VerifyFull),
    };
    let words = REQUESTS.iter().filter_map(|name| settings.get(name));
    let mode = match words.map(mode).max().unwrap_or(default) {
        TlsMode::Prefer if has_details(settings) => TlsMode::VerifyFull,
        TlsMode::EncryptOnly if asks_for_checks(settings) => TlsMode::VerifyFull,
        TlsMode::VerifyChain if is("verify_identity", "true") => TlsMode::VerifyFull,
        mode => mode,
    };
    if is("verify_ca", "false") {
        mode.min(TlsMode::EncryptOnly)
    } else if is("verify_identity", "false") {
        mode.min(TlsMode::VerifyChain)
    } else {
        mode
    }
}
