//! The URLs of Kubernetes.

use std::time::Duration;

use super::database::Parts;
use super::{Input, Url, kinds, parameters};

const MAX_NAMESPACE_LENGTH: usize = 63;
const DEFAULT_CLOCK_DIFFERENCE: Duration = Duration::from_mins(1);
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_hours(24);

/// The setting `max_clock_difference` becomes a number of milliseconds, or `off`.
pub(super) fn parse(input: &Input<'_>) -> Result<Url, String> {
    let wrong_form = "write kubernetes://NAMESPACE, with lower-case letters, digits and `-`; the \
        server and the login come from a kubeconfig or from the pod";
    if !input.rest.starts_with("//") {
        return Err(wrong_form.into());
    }
    let parts = Parts::split(input.scheme, input.rest)?;
    let namespace = parts.address.trim_end_matches('/');
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    if !namespace.bytes().all(is_allowed) || namespace.len() > MAX_NAMESPACE_LENGTH {
        return Err(wrong_form.into());
    }
    let mut settings = parts.settings(parameters::KUBERNETES)?;
    if !namespace.is_empty() {
        settings.set("namespace", namespace);
    }
    if settings.get("max_clock_difference") != Some("off") {
        let difference = settings.duration("max_clock_difference");
        let difference = difference.map_err(|error| error + ", or off")?;
        let difference = difference.unwrap_or(DEFAULT_CLOCK_DIFFERENCE);
        if difference > MAX_CLOCK_DIFFERENCE {
            return Err("`max_clock_difference` can be at most a day, or off".into());
        }
        settings.set("max_clock_difference", difference.as_millis().to_string());
    }
    let kind = kinds::KUBERNETES;
    parts.finish(kind, parameters::KUBERNETES, settings, namespace)
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn namespace_and_settings_are_read_and_keys_have_no_prefix() {
        let config = Config::from_url("k8s://shop-1/?kubeconfig=/a%20b&context=prod").unwrap();
        let names = ["namespace", "kubeconfig", "context", "max_clock_difference"];
        let settings = names.map(|name| config.database().unwrap().setting(name).unwrap());
        assert_eq!(settings, ["shop-1", "/a b", "prod", "60000"]);
        assert_eq!(config.key(b"job").unwrap(), b"job");
        let config = Config::from_url("kubernetes://?max_clock_difference=off").unwrap();
        assert_eq!(config.database().unwrap().setting("namespace"), None);
    }

    #[test]
    fn mistakes_are_explained() {
        for (url, advice) in [
            ("kubernetes://api.example:6443/shop", "://NAMESPACE"),
            ("kubernetes://me:hunter2@shop", "from a kubeconfig"),
            ("kubernetes://Shop", "lower-case"),
            ("kubernetes:shop", "://NAMESPACE"),
            ("kubernetes://a?max_clock_difference=5", "1d, or off"),
            ("kubernetes://a?max_clock_difference=9999m", "a day"),
            ("kubernetes://a?token=hunter2", "kubeconfig, context"),
        ] {
            let text = Config::from_url(url).unwrap_err().to_string();
            assert!(text.contains(advice) && !text.contains("hunter2"), "{text}");
        }
    }
}
