//! Reads a kubeconfig and the files that it names. `kube` would read them without a limit, and panics
//! on some that Windows has saved.

use std::io;
use std::path::{MAIN_SEPARATOR, Path};

use data_encoding::BASE64;
use http::HeaderValue;
use kube_client::config::{AuthInfo, Kubeconfig, KubeconfigError};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use secrecy::ExposeSecret;
use tenure_client::internal::{InputLimits, decode_text, read_tls_file, shown_path};
use tower::BoxError;

/// Paths in the file count from its folder, as in kubectl.
pub(crate) fn read_kubeconfig(path: impl AsRef<Path>) -> Result<Kubeconfig, KubeconfigError> {
    let path = path.as_ref();
    let unreadable = |error| KubeconfigError::ReadConfig(error, path.into());
    let bytes = InputLimits::FILE.read_file(path).map_err(unreadable)?;
    let mut config = Kubeconfig::from_yaml(&decode_text(&bytes))?;

    let clusters = config
        .clusters
        .iter_mut()
        .filter_map(|it| it.cluster.as_mut());
    let mut paths = Vec::from_iter(clusters.filter_map(|it| it.certificate_authority.as_mut()));
    for login in config
        .auth_infos
        .iter_mut()
        .filter_map(|it| it.auth_info.as_mut())
    {
        let files = [
            &mut login.client_certificate,
            &mut login.client_key,
            &mut login.token_file,
        ];
        paths.extend(files.into_iter().flatten());
        let plugin = login.exec.as_mut().and_then(|it| it.command.as_mut());
        paths.extend(plugin.filter(|it| it.contains(MAIN_SEPARATOR)));
    }
    for named in paths {
        *named = path.with_file_name(&named).to_string_lossy().into_owned();
    }
    Ok(config)
}

/// Reads the authorities of one context. The files of the others may be missing.
pub(crate) fn read_authorities(
    config: &mut Kubeconfig,
    context: Option<&str>,
) -> Result<(), BoxError> {
    let name = context.or(config.current_context.as_deref());
    let context = config.contexts.iter().find(|it| Some(&*it.name) == name);
    let name = context.and_then(|it| Some(&it.context.as_ref()?.cluster));
    let cluster = config.clusters.iter_mut().find(|it| Some(&it.name) == name);
    let cluster = cluster.and_then(|it| it.cluster.as_mut());
    let Some(cluster) = cluster.filter(|it| it.certificate_authority_data.is_none()) else {
        return Ok(());
    };

    if let Some(path) = &cluster.certificate_authority {
        let pem = read_tls_file(path.as_ref())?;
        if CertificateDer::from_pem_slice(&pem).is_err() {
            return Err(format!(
                "{} contains no certificate in PEM format",
                shown_path(path.as_ref())
            )
            .into());
        }
        cluster.certificate_authority_data = Some(BASE64.encode(&pem));
    }
    Ok(())
}

/// Reads the client certificate, its key and the token.
pub(crate) fn read_login(login: &mut AuthInfo) -> Result<(), BoxError> {
    let read = |path: &String| read_tls_file(path.as_ref()).map(|pem| BASE64.encode(&pem));
    if let (None, Some(path)) = (&login.client_certificate_data, &login.client_certificate) {
        login.client_certificate_data = Some(read(path)?);
    }
    if let (None, Some(path)) = (&login.client_key_data, &login.client_key) {
        login.client_key_data = Some(read(path)?.into());
    }

    // Like kubectl, prefer a token file to a token.
    let mut can_rotate = false;
    if let Some(path) = login.token_file.as_deref().map(Path::new) {
        match InputLimits::FILE
            .read_file(path)
            .map(|bytes| (decode_text(&bytes), bytes))
        {
            Ok((text, bytes)) if !text.trim().is_empty() => {
                can_rotate = path.is_file() && text.trim().as_bytes() == bytes;
                login.token = Some(text.into());
            }
            Err(error) if login.token.is_none() => {
                let text = format!("{} cannot be read: {error}", shown_path(path));
                return Err(io::Error::new(error.kind(), text).into());
            }
            _ => {}
        }
    }
    login.token = login
        .token
        .take()
        .map(|it| it.expose_secret().trim().into());

    let provided = login
        .auth_provider
        .iter()
        .flat_map(|it| ["id-token", "access-token"].map(|key| it.config.get(key)));
    let tokens = provided
        .flatten()
        .map(String::as_str)
        .chain(login.token.as_ref().map(|it| it.expose_secret()));
    if tokens
        .map(HeaderValue::from_str)
        .any(|header| header.is_err())
    {
        return Err(
            "the token has a line break inside, or another character that no header can have"
                .into(),
        );
    }
    // `kube` follows the changes of a file that has nothing but the token. Any other is read again
    // when the server refuses its token.
    if can_rotate {
        login.token = None;
    }
    Ok(())
}
