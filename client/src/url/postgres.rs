//! The connection strings of PostgreSQL, and the environment variables of libpq.

use super::database::{self, Parts};
use super::pairs::Pair;
use super::settings::{Settings, choose, driver_timeout};
use super::text::encode;
use super::tls_mode::{self, TlsMode};
use super::{Environment, Input, Url, kinds, libpq, parameters};

const DEFAULT_PORT: u16 = 5432;

/// The variables that can select other locks. They count only if the URL names no host, so that
/// they never move the locks of a URL that works without them.
const ADDRESS_VARIABLES: [(&str, &str); 5] = [
    ("PGHOST", "host"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGUSER", "user"),
    ("PGDATABASE", "database"),
    ("PGOPTIONS", "options"),
];

pub(super) fn parse(input: &Input<'_>) -> Result<Url, String> {
    let mut parts = Parts::split(input.scheme, input.rest)?;
    parts.pairs.iter_mut().for_each(translate_options);
    let mut settings = parts.settings(parameters::POSTGRES)?;
    let (login, in_address, name) = split_address(parts.address)?;
    database::fill_login_and_database(&mut settings, login, name)?;
    let variable = |name: &str| (input.environment)(name).filter(|value| !value.is_empty());
    let mut hosts = database::hosts(in_address, &settings)?;
    let names_host =
        hosts.iter().any(|(name, _)| !name.is_empty()) || settings.get("hostaddr").is_some();
    libpq::refuse_service(&settings, &hosts, names_host, &variable)?;
    if !names_host {
        settings.remove("host");
        let port = hosts[0].1.is_none().then_some(("PGPORT", "port"));
        fill(
            &mut settings,
            ADDRESS_VARIABLES.into_iter().chain(port),
            &variable,
        );
        hosts = database::hosts(in_address, &settings)?;
    }
    fill(
        &mut settings,
        [("PGPASSWORD", "password"), ("PGPASSFILE", "passfile")],
        &variable,
    );
    if let Some(seconds) = variable("PGCONNECT_TIMEOUT").filter(|text| text.parse::<u64>().is_ok())
    {
        settings.fill("driver_timeout", driver_timeout(&seconds, 1_000));
    }
    if let Some(name) = variable("PGAPPNAME") {
        // A parameter of the URL follows, and wins.
        settings
            .for_driver
            .insert_str(0, &format!("application_name={}&", encode(name.as_bytes())));
    }
    let follows_libpq = settings.get("tls").is_none();
    resolve_tls(&mut settings, &variable)?;
    if follows_libpq {
        // As in libpq, a parameter replaces its variable.
        let is_replaced = |name: &str| {
            parts
                .pairs
                .iter()
                .any(|it| parameters::is_listed(&name["PG".len()..], &it.name))
        };
        let variable = |name: &str| variable(name).filter(|_| !is_replaced(name));
        libpq::refuse_the_rest(&settings, &hosts, &variable)?;
    }
    select_locks(&mut settings)?;
    let place = database::store_hosts(&mut settings, &hosts, DEFAULT_PORT);
    // With an `@` in the name of the database, what comes before it may be the end of a password.
    let place = name.rsplit_once('@').map_or(&*place, |(_, after)| after);
    parts.finish(kinds::POSTGRES, parameters::POSTGRES, settings, place)
}

/// Rewrites the forms of `options` that libpq does not have.
fn translate_options(pair: &mut Pair) {
    // sqlx writes `options[search_path]=jobs`.
    let inner = pair.name.strip_prefix("options[");
    if let Some(name) = inner.and_then(|name| name.strip_suffix(']')) {
        pair.name = name.to_owned();
    }
    // Go and Java write a space as `+`. No setting begins with a `+`, so this start proves it.
    match &mut pair.value {
        Some(value) if pair.name == "options" && value.starts_with("-c+") => {
            *value = value.replace('+', "%20");
        }
        _ => {}
    }
}

/// Splits `login@hosts/database`. As in libpq, a password can contain a `/`. Unlike there, it can
/// also contain an `@`.
fn split_address(address: &str) -> Result<(&str, &str, &str), String> {
    let first_at = address.find('@').unwrap_or(0);
    let slash = address[first_at..]
        .find('/')
        .map_or(address.len(), |at| first_at + at);
    let (login, hosts) = address[..slash]
        .rsplit_once('@')
        .unwrap_or(("", &address[..slash]));
    let database = address.get(slash + 1..).unwrap_or_default();
    match database.split_once('@') {
        Some((_, after)) if after.contains(['/', ':', '.']) => Err(
            "the URL has a `/` between two `@`; write `/` in a password as %2F, and `@` as %40"
                .into(),
        ),
        _ if hosts.contains('#') || database.contains(" #") => {
            Err("the URL contains `#`; remove the comment".into())
        }
        _ => Ok((login, hosts, database)),
    }
}

fn fill(
    settings: &mut Settings,
    names: impl IntoIterator<Item = (&'static str, &'static str)>,
    variable: Environment<'_>,
) {
    for (name, setting) in names {
        if let Some(value) = variable(name) {
            settings.fill(setting, value);
        }
    }
}

fn resolve_tls(settings: &mut Settings, variable: Environment<'_>) -> Result<(), String> {
    if !tls_mode::is_mentioned(settings) {
        take_mode_from_variable(settings, variable)?;
    }
    if settings.get("tls").is_none() {
        libpq::apply(settings, variable);
    }
    let names_authority = settings.get("ca").is_some();
    let mode = tls_mode::resolve(settings, TlsMode::Prefer)?;
    // An authority in the environment changes whom the client trusts, but not what it checks.
    if let Some(file) = variable("PGSSLROOTCERT")
        .filter(|file| file != "system" && !names_authority && mode >= TlsMode::VerifyChain)
    {
        settings.set("ca", file);
    }
    if let Some(binding) =
        variable("PGCHANNELBINDING").filter(|binding| binding == "require" && mode != TlsMode::Off)
    {
        settings.fill("channel_binding", binding);
    }
    if let (Some(cert), Some(key), None) = (
        variable("PGSSLCERT"),
        variable("PGSSLKEY"),
        settings.get("cert"),
    ) {
        settings.set("cert", cert);
        settings.set("key", key);
    }
    let needs_tls = settings.get("channel_binding") == Some("require")
        || settings.get("sslnegotiation") == Some("direct");
    if needs_tls && mode == TlsMode::Prefer {
        settings.set("tls", TlsMode::EncryptOnly.name());
    }
    Ok(())
}

/// Applies `PGSSLMODE`, if it is set or implied.
fn take_mode_from_variable(
    settings: &mut Settings,
    variable: Environment<'_>,
) -> Result<(), String> {
    // In libpq, the authorities of the system make this mode the default.
    let trusts_system = variable("PGSSLROOTCERT").is_some_and(|file| file == "system");
    let default = trusts_system.then(|| "verify-full".to_owned());
    let older = variable("PGREQUIRESSL").filter(|value| value.starts_with('1'));
    let older = older.map(|_| "require".to_owned());
    let mode = variable("PGSSLMODE").or(older);
    // libpq refuses a weaker mode with them.
    let Some(mode) = mode
        .filter(|it| !(trusts_system && it == "require"))
        .or(default)
    else {
        return Ok(());
    };
    settings.set(
        "sslmode",
        choose("PGSSLMODE", parameters::SSL_MODES, &mode)?,
    );
    // The variable was set for psql, so it means what it means there.
    settings.set("libpq", "true");
    if !matches!(settings.get("sslmode"), Some("prefer" | "off")) {
        fill(settings, [("PGSSLROOTCERT", "ca")], variable);
    }
    Ok(())
}

/// Checks the parameters that select locks. Afterwards, `search_path` also covers `schema`.
fn select_locks(settings: &mut Settings) -> Result<(), String> {
    match (settings.get("schema"), settings.get("search_path")) {
        (Some(""), _) | (_, Some("")) => {
            return Err("the URL gives the schema no name; write schema=NAME, or remove it".into());
        }
        (Some(schema), Some(path)) if schema != path => {
            return Err(
                "the URL has both a schema and a search path; keep the one that the other clients \
                 use"
                .into(),
            );
        }
        (Some(schema), _) => settings.set(
            "search_path",
            format!("\"{}\"", schema.replace('"', "\"\"")),
        ),
        (None, _) => {}
    }
    match settings.flag("numeric_ids")? {
        Some(true)
            if settings.get("mode") != Some("session") || settings.get("prefix").is_some() =>
        {
            return Err(
                "numeric_ids names advisory locks; it needs mode=session, and no prefix".into(),
            );
        }
        Some(true) => settings.set("numeric_ids", "true"),
        _ => settings.remove("numeric_ids"),
    }
    Ok(())
}
