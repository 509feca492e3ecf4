//! The facts that `tenure doctor` checks.

use futures_util::future::try_join_all;
use http::Method;
use serde_json::json;
use tenure_client::engine::StoreError;

use crate::api::{Api, Reply};
use crate::kubeconfig;

const VERBS: [&str; 6] = ["get", "create", "update", "delete", "list", "watch"];
const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

pub(crate) async fn facts(api: &Api) -> Result<Vec<(&'static str, String)>, StoreError> {
    let config = &api.transport().config;
    let names = api.only_names();
    let namespace = &config.default_namespace;
    let is_checked =
        config.cluster_url.scheme_str() == Some("https") && !config.accept_invalid_certs;
    let mut facts = vec![
        ("server", config.cluster_url.to_string()),
        ("namespace", namespace.clone()),
        ("is_local", kubeconfig::is_local(config).to_string()),
        ("is_certificate_checked", is_checked.to_string()),
    ];
    facts.extend((!names.is_empty()).then(|| ("only_names", names.join(", "))));

    // A cluster can forbid the requests for its version and for the rights. Their facts are then
    // left out.
    if let Ok(Reply::Done(version)) = api.call(Method::GET, "/version", None).await {
        let version = version["gitVersion"].as_str();
        facts.extend(version.map(|it| ("server_version", it.to_owned())));
    }

    let ask = async |verb| {
        let mut about = json!({"namespace": namespace, "group": "coordination.k8s.io", "resource": "leases", "verb": verb});
        // The request that creates a Lease has no name that a rule could match.
        let name = if verb == "create" {
            None
        } else {
            names.first()
        };
        about["name"] = json!(name);
        let review = json!({"spec": {"resourceAttributes": about}});
        match api.call(Method::POST, REVIEWS, Some(&review)).await {
            Ok(Reply::Done(review)) => Ok((review["status"]["allowed"] != true).then_some(verb)),
            _ => Err(()),
        }
    };
    if let Ok(missing) = try_join_all(VERBS.map(ask)).await {
        let missing = Vec::from_iter(missing.into_iter().flatten());
        facts.push(("missing_rights", missing.join(", ")));
    }

    let now = api.now();
    let difference = api.date()?.wall_time(now).abs_diff(now.wall_time);
    facts.push(("clock_difference_ms", (difference / 1_000).to_string()));
    Ok(facts)
}
