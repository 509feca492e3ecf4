//! Requests to the API server.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::{Stream, stream};
use http::header::{ACCEPT, CONTENT_TYPE, DATE, USER_AGENT};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use jiff::fmt::rfc2822::DateTimeParser;
use kube_client::Client;
use kube_client::client::Body;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tenure_client::StoreFault;
use tenure_client::engine::StoreError;
use tenure_client::internal::dial::tokio::Resetter;
use tenure_swap::{Clock, SystemClock, micros};

use crate::error;
use crate::lease::Lease;
use crate::login::Login;
use crate::names::PROBE;
use crate::time::{Date, Local};
use crate::transport::Transport;

/// How many reads or writes run at once. Each write can take a read along, and the server allows
/// 100 requests on a connection.
pub(crate) const MAX_REQUESTS: usize = 32;
/// How many times a request is sent at most, if the server closes each connection before reading
/// it.
const MAX_SENDS: usize = 4;
/// How many Leases a page has at most.
const PAGE_SIZE: &str = "200";
/// More than a page of the largest Leases.
pub(crate) const MAX_REPLY_SIZE: usize = 64 << 20;
/// How much of a reply that is not JSON is shown.
const MAX_MESSAGE_LENGTH: usize = 200;
const RULES: &str = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";

/// The connection to the API server.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) login: Arc<Login>,
    /// The client, and the credentials that it uses.
    client: Arc<Mutex<(Client, Arc<Transport>)>>,
    pub(crate) resetter: Resetter,
    /// The host and the port.
    host: Arc<str>,
    /// The path of the namespace's Leases.
    leases: Arc<str>,
    clock: SystemClock,
    /// The newest header.
    date: Arc<Mutex<Option<Date>>>,
    /// The only Leases that the account may read. Empty if it may read all.
    only_names: Arc<Mutex<Vec<String>>>,
    refused_logins: Arc<AtomicUsize>,
}

/// A reply whose status is no error, or says that the Lease has changed or is missing.
pub(crate) enum Reply {
    Done(Value),
    Conflict,
    Missing,
}

impl Api {
    /// Returns a client that connects with its first request.
    pub(crate) async fn new(
        login: &Arc<Login>,
        transport: &Arc<Transport>,
        clock: &SystemClock,
    ) -> Result<Api, StoreError> {
        let namespace = encode(&transport.config.default_namespace);
        let address = transport
            .config
            .cluster_url
            .authority()
            .map_or("", |it| it.as_str());
        let resetter = Resetter::default();
        let client = transport.client(resetter.clone()).await?;
        Ok(Api {
            login: Arc::clone(login),
            client: Arc::new(Mutex::new((client, Arc::clone(transport)))),
            resetter,
            host: address.rsplit('@').next().unwrap_or_default().into(),
            leases: format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases").into(),
            clock: clock.clone(),
            date: Arc::default(),
            only_names: Arc::default(),
            refused_logins: Arc::default(),
        })
    }

    /// Returns the credentials that are in use.
    pub(crate) fn transport(&self) -> Arc<Transport> {
        Arc::clone(&locked(&self.client).1)
    }

    /// Fetches new credentials for the later requests.
    pub(crate) async fn log_in_again(&self, outdated: &Arc<Transport>) -> Result<(), StoreError> {
        let transport = self.login.get(Some(outdated)).await?;
        let new = transport.client(self.resetter.clone()).await?;
        let mut client = locked(&self.client);
        if Arc::ptr_eq(&client.1, outdated) && !Arc::ptr_eq(&transport, outdated) {
            *client = (new, transport);
        }
        Ok(())
    }

    /// Checks that a Lease can be read, and learns the server's time.
    pub(crate) async fn probe(&self) -> Result<(), StoreError> {
        let name = self.only_names().pop();
        let refusal = match self.get(name.as_deref().unwrap_or(PROBE)).await {
            Err(error) if error.fault == StoreFault::Denied => error,
            result => return result.map(drop),
        };
        let names = match self.ask_for_names().await {
            Err(error) if error.fault.is_temporary() => return Err(error::not_executed(error)),
            names => names.unwrap_or_default(),
        };
        self.get(names.last().ok_or(refusal)?).await?;
        *locked(&self.only_names) = names;
        Ok(())
    }

    /// Returns the only Leases that the account may read, or none if it may read all.
    pub(crate) fn only_names(&self) -> Vec<String> {
        locked(&self.only_names).clone()
    }

    /// Returns the `resourceNames` of the rules that let the account read Leases.
    async fn ask_for_names(&self) -> Result<Vec<String>, StoreError> {
        let review = json!({"spec": {"namespace": self.transport().config.default_namespace}});
        let Reply::Done(review) = self.call(Method::POST, RULES, Some(&review)).await? else {
            return Err(error::not_kubernetes());
        };
        let has = |list, word: &str| items(list).any(|it| it == word || it == "*");
        let names = items(&review["status"]["resourceRules"])
            .filter(|&rule| has(&rule["apiGroups"], "coordination.k8s.io"))
            .filter(|&rule| has(&rule["resources"], "leases") && has(&rule["verbs"], "get"))
            .flat_map(|rule| items(&rule["resourceNames"]).filter_map(Value::as_str));
        Ok(names.map(str::to_owned).collect())
    }

    /// Returns how many calls have got the status 401.
    pub(crate) fn refused_logins(&self) -> usize {
        self.refused_logins.load(Ordering::Relaxed)
    }

    /// Asks whether the server is ready. By default, every account may do that.
    pub(crate) async fn readiness(&self) -> Result<StatusCode, StoreError> {
        let response = self.send(Method::GET, "/readyz", None).await;
        Ok(response.map_err(error::not_executed)?.status())
    }

    /// Reads a Lease. Without a `resourceVersion`, the reply is never stale.
    ///
    /// Such a request has the semantics "Most Recent", which requires a consistent read.
    /// <https://kubernetes.io/docs/reference/using-api/api-concepts/#semantics-for-get-and-list>
    pub(crate) async fn get(&self, name: &str) -> Result<Lease, StoreError> {
        let path = format!("{}/{}", self.leases, encode(name));
        let lease = match self.call(Method::GET, &path, None).await {
            Ok(Reply::Done(object)) => Lease::checked(object),
            Ok(Reply::Missing) => Ok(Lease::default()),
            Ok(Reply::Conflict) => Err(error::not_kubernetes()),
            Err(error) => Err(error),
        };
        lease.map_err(error::not_executed)
    }

    /// Creates or replaces a Lease, and returns it as it is stored. Returns `None` if it has
    /// changed.
    pub(crate) async fn write(
        &self,
        lease: &Lease,
        is_new: bool,
    ) -> Result<Option<Lease>, StoreError> {
        debug_assert_eq!(
            lease.object()["metadata"]["resourceVersion"].is_string(),
            !is_new,
            "a Lease is replaced only at a version that the server has sent"
        );
        let (method, path) = if is_new {
            (Method::POST, self.leases.to_string())
        } else {
            (Method::PUT, format!("{}/{}", self.leases, lease.name()))
        };
        match self.call(method, &path, Some(lease.object())).await? {
            Reply::Done(object) => Lease::checked(object).map(Some),
            Reply::Conflict | Reply::Missing => Ok(None),
        }
    }

    /// Deletes a Lease. Returns `false` if it has changed.
    pub(crate) async fn delete(&self, lease: &Lease) -> Result<bool, StoreError> {
        debug_assert!(lease.is_disposable(), "only a Lease of Tenure is deleted");
        let path = format!("{}/{}", self.leases, lease.name());
        let options = lease.delete_options();
        let reply = self.call(Method::DELETE, &path, Some(&options));
        Ok(matches!(reply.await?, Reply::Done(_)))
    }

    /// Reads a page of Leases. Also returns the metadata of the list.
    pub(crate) async fn list(
        &self,
        query: &[(&str, &str)],
    ) -> Result<(Vec<Lease>, Value), StoreError> {
        let path = self.list_path(query);
        let Reply::Done(mut page) = self.call(Method::GET, &path, None).await? else {
            return Err(error::not_kubernetes());
        };
        let items = page["items"].as_array_mut().map(std::mem::take);
        let leases = items.into_iter().flatten().map(Lease::checked);
        Ok((leases.collect::<Result<_, _>>()?, page["metadata"].take()))
    }

    /// Starts a watch, and returns the stream of its events.
    pub(crate) async fn watch(&self, fields: &str, after: &str) -> Option<Body> {
        let query = [
            ("watch", "true"),
            ("fieldSelector", fields),
            ("resourceVersion", after),
        ];
        let response = self
            .send(Method::GET, &self.list_path(&query), None)
            .await
            .ok()?;
        response.status().is_success().then(|| response.into_body())
    }

    fn list_path(&self, query: &[(&str, &str)]) -> String {
        let query = query
            .iter()
            .map(|(name, value)| format!("{name}={}", encode(value)));
        format!("{}?{}", self.leases, Vec::from_iter(query).join("&"))
    }

    /// Reads all Leases that have these labels.
    pub(crate) fn pages(&self, labels: &str) -> impl Stream<Item = Result<Vec<Lease>, StoreError>> {
        stream::try_unfold(Some(String::new()), move |start| async move {
            let Some(start) = start else {
                return Ok(None);
            };
            self.page(labels, &start).await.map(Some)
        })
    }

    /// Reads the page at `start`, which is empty for the first. Also returns the start of the next.
    pub(crate) async fn page(
        &self,
        labels: &str,
        start: &str,
    ) -> Result<(Vec<Lease>, Option<String>), StoreError> {
        let query = [
            ("labelSelector", labels),
            ("limit", PAGE_SIZE),
            ("continue", start),
        ];
        let (leases, page) = self.list(&query).await?;
        let next = page["continue"].as_str().filter(|next| !next.is_empty());
        Ok((leases, next.map(str::to_owned)))
    }

    /// Makes a request, and reads all of its reply.
    pub(crate) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Reply, StoreError> {
        let sent_at = self.now();
        let (head, body) = self.send(method, path, body).await?.into_parts();
        let bytes = Limited::new(body, MAX_REPLY_SIZE).collect().await;
        let bytes = bytes.map_err(|error| error::of_connection(&*error, &self.host))?;
        let bytes = bytes.to_bytes();
        let object: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let reply = match head.status {
            status if status.is_success() && object.is_object() => Reply::Done(object),
            StatusCode::CONFLICT if object["kind"] == "Status" => Reply::Conflict,
            StatusCode::NOT_FOUND if object["details"]["kind"] == "leases" => Reply::Missing,
            status => {
                if status == StatusCode::UNAUTHORIZED {
                    self.refused_logins.fetch_add(1, Ordering::Relaxed);
                }
                let text = String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_MESSAGE_LENGTH)]);
                let message = object["message"].as_str().unwrap_or(text.trim());
                return Err(error::of_status(status, message));
            }
        };
        // Only now is it certain that the reply is not from a load balancer, which has another
        // clock.
        let header = head.headers.get(DATE);
        if let Some(time) = header.and_then(|it| DateTimeParser::new().parse_timestamp(it).ok()) {
            *locked(&self.date) = Some(Date {
                time: time.as_microsecond().max(0).cast_unsigned() + micros(self.clock.skipped()),
                sent_at,
                received_at: self.clock.now(),
            });
        }
        Ok(reply)
    }

    /// Makes a request, and returns when the head of its reply has arrived.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Body>, StoreError> {
        let mut sends = 0;
        loop {
            let client = locked(&self.client).0.clone();
            sends += 1;
            match client.send(request(&method, path, body)?).await {
                // The client opens a new connection by itself.
                Err(error) if error::is_ignored_after_goaway(&error) && sends < MAX_SENDS => {}
                response => return response.map_err(|it| error::of_connection(&it, &self.host)),
            }
        }
    }

    /// Returns the newest `Date` header.
    pub(crate) fn date(&self) -> Result<Date, StoreError> {
        let advice = "let the proxy pass on the Date header of the API server";
        let text = "the replies have none";
        locked(&self.date)
            .ok_or_else(|| StoreError::advised(StoreFault::WrongSettings, advice, text))
    }

    pub(crate) fn now(&self) -> Local {
        Local {
            tick: self.clock.now(),
            wall_time: self.clock.wall_time(),
        }
    }
}

fn request(method: &Method, path: &str, body: Option<&Value>) -> Result<Request<Body>, StoreError> {
    let body = body.map_or_else(Body::empty, |body| body.to_string().into_bytes().into());
    let request = (Request::builder().method(method).uri(path))
        .header(ACCEPT, "application/json")
        .header(CONTENT_TYPE, "application/json")
        .header(USER_AGENT, concat!("tenure/", env!("CARGO_PKG_VERSION")))
        .body(body);
    request.map_err(|error| error::of_settings(&error, None))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn encode(text: &str) -> String {
    const SPECIAL: &percent_encoding::AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
    utf8_percent_encode(text, SPECIAL).to_string()
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
