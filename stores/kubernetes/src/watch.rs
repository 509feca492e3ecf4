//! Watches Leases: a few by their names, or else the whole namespace.

use std::collections::{HashMap, HashSet};
use std::mem;
use std::pin::pin;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::{StreamExt, TryStreamExt, stream};
use http_body_util::BodyExt;
use serde_json::Value;
use tenure_client::engine::{Bytes, ChangeNotifier, StoreError};
use tenure_swap::internal::with_jitter;
use tenure_swap::{Change, Loaded};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::api::{Api, MAX_REPLY_SIZE, locked};
use crate::lease::Lease;
use crate::names::name_of;

/// A watch is replaced after this time, because a proxy can let it fall silent.
const MAX_AGE: Duration = Duration::from_mins(4);
/// The pauses before a watch that has failed is started again. The pause doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(3);
/// How many Leases are read at once to catch up.
const MAX_READS: usize = 4;
/// Up to this many Leases get a watch each. A watch of the namespace gets every client's writes.
const MAX_SINGLE_WATCHES: usize = 4;

/// The watch of a client. Dropping it ends the watch.
pub(crate) struct Watch {
    watcher: Arc<Watcher>,
    /// A task for each name, or one for the namespace.
    tasks: HashMap<Option<String>, JoinHandle<()>>,
}

struct Watcher {
    api: Api,
    /// The key for each watched name.
    keys: Mutex<HashMap<String, Bytes>>,
    /// The names whose Leases may have changed before they were watched.
    unread: Mutex<HashSet<String>>,
    has_unread: Notify,
    changes: Sender<Change<Lease>>,
    notifier: ChangeNotifier,
}

/// How the client has learned the state of a Lease.
#[derive(PartialEq)]
enum Source {
    /// The server has sent it as it changed.
    Event,
    /// It may have changed long before.
    Read,
}

impl Watch {
    pub(crate) fn new(api: Api, changes: Sender<Change<Lease>>, notifier: ChangeNotifier) -> Watch {
        let watcher = Arc::new(Watcher {
            api,
            keys: Mutex::default(),
            unread: Mutex::default(),
            has_unread: Notify::new(),
            changes,
            notifier,
        });
        Watch {
            watcher,
            tasks: HashMap::new(),
        }
    }

    pub(crate) fn add(&mut self, key: &[u8]) {
        let name = name_of(key);
        locked(&self.watcher.keys).insert(name.clone(), key.into());
        if self.tasks.contains_key(&None) {
            locked(&self.watcher.unread).insert(name);
            return self.watcher.has_unread.notify_one();
        }
        let only = (self.tasks.len() < MAX_SINGLE_WATCHES).then_some(name);
        if only.is_none() {
            self.stop();
        }
        let start =
            |only: &Option<String>| tokio::spawn(Arc::clone(&self.watcher).run(only.clone()));
        self.tasks.entry(only).or_insert_with_key(start);
    }

    pub(crate) fn remove(&mut self, key: &[u8]) {
        let name = name_of(key);
        let mut keys = locked(&self.watcher.keys);
        keys.remove(&name);
        locked(&self.watcher.unread).remove(&name);
        if let Some(task) = self.tasks.remove(&Some(name)) {
            task.abort();
        }
        if keys.is_empty() {
            drop(keys);
            self.stop();
        }
    }

    fn stop(&mut self) {
        for (_, task) in self.tasks.drain() {
            task.abort();
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Watcher {
    async fn run(self: Arc<Self>, only: Option<String>) {
        let mut pause = FIRST_PAUSE;
        loop {
            let started_at = Instant::now();
            let _ = timeout(MAX_AGE, self.follow(only.as_deref())).await;
            if started_at.elapsed() > MAX_PAUSE {
                pause = FIRST_PAUSE;
            }
            sleep(with_jitter(pause)).await;
            pause = MAX_PAUSE.min(2 * pause);
        }
    }

    /// Reads all watched Leases, and reports their changes until something fails. Without the right
    /// to watch, it only reads them.
    async fn follow(&self, only: Option<&str>) {
        let selector: &str = &only.map_or(String::new(), |name| format!("metadata.name={name}"));
        let list = self
            .api
            .list(&[("fieldSelector", selector), ("limit", "1")])
            .await;
        let names = match only {
            Some(name) => vec![name.to_owned()],
            None => Vec::from_iter(locked(&self.keys).keys().cloned()),
        };
        locked(&self.unread).extend(names);
        let events = async {
            let (_, list) = list.ok()?;
            self.read_events(selector, list["resourceVersion"].as_str()?)
                .await
        };
        let mut events = pin!(events);
        loop {
            match select(&mut events, pin!(self.read_unread())).await {
                Either::Left((_, reads)) => return drop(reads.await),
                Either::Right((Err(_), _)) => return,
                Either::Right((Ok(()), _)) => {}
            }
            if let Either::Left(_) = select(&mut events, pin!(self.has_unread.notified())).await {
                return;
            }
        }
    }

    /// Returns `None` when the watch has ended.
    async fn read_events(&self, selector: &str, after: &str) -> Option<()> {
        let mut body = self.api.watch(selector, after).await?;
        let mut text = Vec::new();
        while text.len() < MAX_REPLY_SIZE {
            text.extend(body.frame().await?.ok()?.into_data().unwrap_or_default());
            let end = text.iter().rposition(|byte| *byte == b'\n').unwrap_or(0);
            for event in serde_json::Deserializer::from_slice(&text[..end]).into_iter() {
                self.report_event(event.ok()?)?;
            }
            text.drain(..end);
        }
        None
    }

    /// Returns `None` for an error, such as a version that is too old.
    fn report_event(&self, mut event: Value) -> Option<()> {
        let lease = Lease::checked(event.get_mut("object")?.take()).ok()?;
        let name = lease.name().to_owned();
        if !locked(&self.keys).contains_key(&name) {
            return Some(());
        }
        let loaded = match event["type"].as_str()? {
            "ADDED" | "MODIFIED" => lease.loaded(),
            "DELETED" => Loaded {
                revision: lease.revision(),
                ..Loaded::default()
            },
            _ => return None,
        };
        self.report(&name, loaded, Source::Event);
        Some(())
    }

    async fn read_unread(&self) -> Result<(), StoreError> {
        let names = mem::take(&mut *locked(&self.unread));
        let read = |name: String| async move {
            self.report(&name, self.api.get(&name).await?.loaded(), Source::Read);
            Ok(())
        };
        let reads = stream::iter(names).map(read).buffer_unordered(MAX_READS);
        reads.try_collect().await
    }

    fn report(&self, name: &str, loaded: Loaded<Lease>, source: Source) {
        let Some(key) = locked(&self.keys).get(name).cloned() else {
            return;
        };
        let _ = self.changes.send(Change {
            key,
            // Without a revision, the engine could not tell whether this state is older than the
            // one that it knows.
            loaded: Some(loaded).filter(|loaded| loaded.revision != 0),
            received_at: self.api.now().tick,
            is_prompt: source == Source::Event,
        });
        self.notifier.notify();
    }
}
