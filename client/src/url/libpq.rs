//! The variables and files with which libpq protects a password, besides its mode of TLS. Each is
//! applied, or the URL is refused. A URL with Tenure's own `tls=` says all that it needs itself.

use std::path::PathBuf;

use super::Environment;
use super::settings::Settings;
use super::tls_mode::TlsMode;

/// The ways in which the driver proves the password.
const SCRAM: &str = "scram-sha-256";
const WEAKER_METHODS: [&str; 2] = ["password", "md5"];

/// A service can name a host and a database, which would select other locks, and any of the settings
/// below. So the URL must name both, and say how the password is protected.
pub(super) fn refuse_service(
    settings: &Settings,
    hosts: &[(String, Option<u16>)],
    names_host: bool,
    variable: Environment<'_>,
) -> Result<(), String> {
    let checks_certificate = requires_tls(settings) && settings.get("ca").is_some();
    let is_local = hosts.iter().all(is_socket) && settings.get("hostaddr").is_none();
    let is_protected = settings.get("tls").is_some() || checks_certificate || is_local;
    let names_locks = names_host && settings.get("database").is_some();
    if variable("PGSERVICE").is_some() && !(names_locks && is_protected) {
        return Err(
            "PGSERVICE is set, but Tenure reads no service file; name the host, port, user and \
            database in the URL, and say there how to protect the password, as with \
            sslmode=verify-full&sslrootcert=FILE"
                .into(),
        );
    }
    Ok(())
}

fn requires_tls(settings: &Settings) -> bool {
    matches!(
        settings.get("sslmode"),
        Some("require" | "verify-ca" | "verify-full")
    )
}

fn is_socket((host, _): &(String, Option<u16>)) -> bool {
    host.starts_with(['/', '@'])
}

/// Applies what libpq would. Call this before the mode of TLS is resolved.
pub(super) fn apply(settings: &mut Settings, variable: Environment<'_>) {
    if requires_tls(settings)
        && variable("PGSSLROOTCERT").is_none()
        && let Some(file) = default_file("root.crt", variable)
    {
        settings.fill("ca", file);
    }
    if variable("PGSSLNEGOTIATION").as_deref() == Some("direct")
        && settings.get("sslmode") != Some("off")
    {
        settings.fill("sslnegotiation", "direct");
    }
}

/// Fails if libpq would protect the password in a way that Tenure cannot.
pub(super) fn refuse_the_rest(
    settings: &Settings,
    hosts: &[(String, Option<u16>)],
    variable: Environment<'_>,
) -> Result<(), String> {
    let (has_socket, has_tcp) = (hosts.iter().any(is_socket), !hosts.iter().all(is_socket));
    let mode = TlsMode::of(settings);
    let is = |name, value: &str| variable(name).is_some_and(|it| it.eq_ignore_ascii_case(value));

    let refused = if variable("PGREQUIREAUTH").is_some_and(|it| !allows_our_methods(&it, settings))
    {
        "PGREQUIREAUTH, unless the URL has channel_binding=require, which allows only SCRAM"
    } else if has_socket && variable("PGREQUIREPEER").is_some() {
        "PGREQUIREPEER"
    } else if has_tcp && is("PGGSSENCMODE", "require") {
        "PGGSSENCMODE=require"
    } else if has_tcp && mode.uses_tls() && is("PGSSLMINPROTOCOLVERSION", "TLSv1.3") {
        "PGSSLMINPROTOCOLVERSION=TLSv1.3"
    } else if has_tcp && mode >= TlsMode::VerifyChain && reads_revocations(settings, variable) {
        "a list of revoked certificates, as in PGSSLCRL, PGSSLCRLDIR or ~/.postgresql/root.crl"
    } else {
        return Ok(());
    };
    Err(format!(
        "Tenure cannot apply {refused}; to do without, say in the URL how to protect the password, \
         as with tls=verify-full&ca=FILE"
    ))
}

/// The list has either the methods that are allowed, or each with a `!` those that are not.
fn allows_our_methods(list: &str, settings: &Settings) -> bool {
    let is_listed = |method| {
        list.split(',')
            .any(|it| it.trim_start_matches('!') == method)
    };
    let allows = |method| is_listed(method) != list.starts_with('!');
    let has_only_scram = settings.get("channel_binding") == Some("require");
    allows(SCRAM) && (has_only_scram || WEAKER_METHODS.into_iter().all(allows))
}

/// libpq reads such a list only beside a file of authorities, and skips one that is missing.
fn reads_revocations(settings: &Settings, variable: Environment<'_>) -> bool {
    let named = Vec::from_iter(["PGSSLCRL", "PGSSLCRLDIR"].into_iter().filter_map(variable));
    let has_list = match named.is_empty() {
        true => default_file("root.crl", variable).is_some(),
        false => named.iter().any(|path| PathBuf::from(path).exists()),
    };
    has_list && settings.get("ca").is_some()
}

/// Returns the path of a file in libpq's folder, if it exists.
fn default_file(name: &str, variable: Environment<'_>) -> Option<String> {
    let (home, folder) = match cfg!(windows) {
        true => ("APPDATA", "postgresql"),
        false => ("HOME", ".postgresql"),
    };
    let path = PathBuf::from(variable(home)?).join(folder).join(name);
    path.exists()
        .then_some(path)?
        .into_os_string()
        .into_string()
        .ok()
}

#[cfg(test)]
mod tests {
    use crate::url::Url;
    use crate::url::tests::assert_settings;

    fn refusal(url: &str, variables: &[(&str, &str)]) -> Option<String> {
        let variable = |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.to_owned());
        Url::parse(url, &variable)
            .err()
            .map(|error| error.to_string())
    }

    #[test]
    fn variable_that_protects_the_password_is_applied_or_refused() {
        for (name, harmless, protective) in [
            ("PGGSSENCMODE", "disable", "require"),
            ("PGREQUIREAUTH", "!gss", "scram-sha-256"),
            ("PGREQUIREAUTH", "md5,password,scram-sha-256", "!password"),
            ("PGSSLMINPROTOCOLVERSION", "TLSv1.2", "TLSv1.3"),
            ("PGSSLCRL", "/no/such/file", env!("CARGO_MANIFEST_DIR")),
        ] {
            let url = "postgres://h?sslmode=verify-full&sslrootcert=a";
            assert_eq!(refusal(url, &[(name, harmless)]), None);
            let text = refusal(url, &[(name, protective)]).expect(name);
            assert!(text.contains(name) && text.contains("tls="), "{text}");
            assert_eq!(
                refusal("postgres://h?tls=verify-full", &[(name, protective)]),
                None
            );
        }
        let both = [
            ("PGGSSENCMODE", "require"),
            ("PGSSLMINPROTOCOLVERSION", "TLSv1.3"),
        ];
        assert_eq!(
            refusal(
                "postgres://h?gssencmode=disable&ssl_min_protocol_version=TLSv1.2",
                &both
            ),
            None
        );
        // Without a file of authorities, libpq reads no such list.
        assert_eq!(
            refusal("postgres://h", &[("PGSSLCRL", env!("CARGO_MANIFEST_DIR"))]),
            None
        );

        assert_settings("postgres://h", &[("PGREQUIRESSL", "1")], "tls=encrypt-only");
        for weaker in [("PGREQUIRESSL", "1"), ("PGSSLMODE", "require")] {
            assert_settings(
                "postgres://h",
                &[weaker, ("PGSSLROOTCERT", "system")],
                "tls=verify-full",
            );
        }
        assert_settings("postgres://h", &[("PGREQUIRESSL", "0")], "tls=prefer");
        // The driver refuses this without required TLS, as libpq does.
        let direct = [("PGSSLNEGOTIATION", "direct")];
        assert_settings("postgres://h", &direct, "sslnegotiation=direct");
    }

    #[test]
    fn service_is_never_applied() {
        let variables = [("PGSERVICE", "shop"), ("PGHOST", "h")];
        for url in [
            "postgres://h/shop",
            "postgres:///shop?tls=off",
            "postgres://h?tls=off",
            "postgres://h/shop?sslmode=require",
            "postgres://h/shop?sslmode=verify-full",
            "postgres://%2Frun,h/shop",
            "postgres://%2Frun/shop?hostaddr=192.0.2.1",
        ] {
            assert!(refusal(url, &variables).expect(url).contains("PGSERVICE"));
        }
        for url in [
            "postgres://h/shop?tls=off",
            "postgres://h/shop?sslmode=verify-full&sslrootcert=ca.pem",
            "postgres://%2Frun/shop",
            "postgres:///shop?host=/run",
        ] {
            assert_eq!(refusal(url, &variables), None, "{url}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn authority_in_the_home_folder_is_used_only_if_tls_is_required() {
        use std::fs;

        let home = tempfile::tempdir().unwrap();
        let file = home.path().join(".postgresql/root.crt");
        fs::create_dir(file.parent().unwrap()).unwrap();
        fs::write(&file, "").unwrap();
        let (home, file) = (("HOME", home.path().to_str().unwrap()), file.display());

        assert_settings("postgres://h", &[home], "tls=prefer ca=none");
        let expected = format!("tls=verify-chain ca={file}");
        assert_settings("postgres://h", &[home, ("PGSSLMODE", "require")], &expected);
        let expected = format!("tls=verify-full ca={file}");
        assert_settings("postgres://h?sslmode=verify-full", &[home], &expected);
    }
}
