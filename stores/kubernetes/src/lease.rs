//! The Lease object of a lock. `docs/internals/wire.md` lists its fields.
//!
//! A Lease is kept as JSON, so that a write keeps all that other programs and newer servers have
//! put into it.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use jiff::Timestamp;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use serde_json::{Value, json};
use tenure_client::engine::StoreError;
use tenure_core::names::Token;
use tenure_swap::{Foreign, Holders, Loaded, Occupant, Write, micros};

use crate::error;
use crate::names::name_of;
use crate::time::{self, SECOND_US};

/// The label of a Lease that Tenure has created, and so may delete. Its value is `tenure`.
pub(crate) const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// The label with the second from which every client may delete the Lease, by the clock of any API
/// server.
pub(crate) const KEEP_UNTIL: &str = "tenure/keep-until";
const RECORD: &str = "tenure/record";
/// The annotation with the key, if the name is hashed.
const KEY: &str = "tenure/key";
/// The annotation with the last `holderIdentity` that Tenure wrote. client-go keeps the annotations
/// when it takes a Lease.
const HOLDER: &str = "tenure/holder";

const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
/// How many holders of a shared lock `holderIdentity` names.
const MAX_LABELS: usize = 3;

/// One state of a Lease. The default is a Lease that does not exist.
#[derive(Clone, Default)]
pub(crate) struct Lease(Arc<Value>);

/// Who makes a write, and when.
pub(crate) struct Writer {
    /// Differs between clients.
    pub(crate) id: u32,
    /// A time that no API server has passed, if their clocks agree as the writer assumes.
    pub(crate) latest_time: u64,
    /// About the server's time. It never jumps, because client-go notices a renewal only by a
    /// change of its second.
    pub(crate) steady_time: u64,
}

impl Lease {
    /// Takes an object from the server, if it has the shape of a Lease.
    pub(crate) fn checked(object: Value) -> Result<Lease, StoreError> {
        let metadata = &object["metadata"];
        let maps = [
            &metadata["labels"],
            &metadata["annotations"],
            &object["spec"],
        ];
        let is_lease = metadata["resourceVersion"].is_string()
            && maps.iter().all(|it| it.is_object() || it.is_null());
        if !is_lease {
            return Err(error::not_kubernetes());
        }
        Ok(Lease(Arc::new(object)))
    }

    pub(crate) fn object(&self) -> &Value {
        &self.0
    }

    pub(crate) fn exists(&self) -> bool {
        !self.0.is_null()
    }

    pub(crate) fn name(&self) -> &str {
        self.0["metadata"]["name"].as_str().unwrap_or_default()
    }

    /// Returns the key of the lock. `None` if no key leads to this name.
    pub(crate) fn key(&self) -> Option<Vec<u8>> {
        let key = Vec::from_iter(percent_decode_str(
            self.annotation(KEY).unwrap_or(self.name()),
        ));
        (name_of(&key) == self.name()).then_some(key)
    }

    /// Returns 0 unless the `resourceVersion` is a number.
    ///
    /// Resource versions are comparable since Kubernetes 1.35, and officially opaque before. Their
    /// order only serves to drop outdated watch events. A write sends the version back unchanged.
    /// <https://github.com/kubernetes/enhancements/issues/5504>
    pub(crate) fn revision(&self) -> u64 {
        let version = self.0["metadata"]["resourceVersion"].as_str();
        version.and_then(|it| it.parse().ok()).unwrap_or(0)
    }

    pub(crate) fn holder(&self) -> Option<&str> {
        let holder = self.0["spec"]["holderIdentity"].as_str();
        holder.filter(|holder| !holder.is_empty())
    }

    fn foreign_holder(&self) -> Option<&str> {
        (self.holder()).filter(|holder| Some(*holder) != self.annotation(HOLDER))
    }

    fn annotation(&self, name: &str) -> Option<&str> {
        self.0["metadata"]["annotations"][name].as_str()
    }

    /// Returns whether the Lease can go with its record. A finalizer would keep it as it is.
    pub(crate) fn is_disposable(&self) -> bool {
        let metadata = &self.0["metadata"];
        let is_own = metadata["labels"][MANAGED_BY] == "tenure";
        is_own && metadata["finalizers"].is_null() && self.foreign_holder().is_none()
    }

    pub(crate) fn delete_options(&self) -> Value {
        let metadata = &self.0["metadata"];
        json!({"preconditions": {"uid": metadata["uid"], "resourceVersion": metadata["resourceVersion"]}})
    }

    pub(crate) fn loaded(self) -> Loaded<Lease> {
        let occupant = match (self.foreign_holder(), self.holder()) {
            (Some(name), _) => Occupant::Other(self.foreign(name)),
            (None, Some(_)) => Occupant::Tenure,
            (None, None) => Occupant::Nobody,
        };
        // The engine refuses an empty record, as it refuses every record of an unknown format.
        let decode = |text: &str| BASE64.decode(text.as_bytes()).unwrap_or_default();
        Loaded {
            revision: self.revision(),
            bytes: self.annotation(RECORD).map(decode),
            occupant,
            version: self,
        }
    }

    fn foreign(&self, name: &str) -> Foreign {
        let spec = &self.0["spec"];
        let mut write_id = DefaultHasher::new();
        spec.to_string().hash(&mut write_id);
        let seconds = spec["leaseDurationSeconds"].as_u64();
        let lease = seconds.map_or(Duration::MAX, Duration::from_secs);
        // The server notes the second of each program's last change. The holder's own clock can
        // only make the timer later.
        let changes = self.0["metadata"]["managedFields"].as_array();
        let times = changes.into_iter().flatten().map(|it| &it["time"]);
        let changed_at = times.filter_map(parse_time).max();
        let renewed_at = parse_time(&spec["renewTime"]).unwrap_or(0);
        Foreign {
            name: name.into(),
            write_id: write_id.finish(),
            lease,
            timer: changed_at.map(|at| time::timer(at.max(renewed_at) + SECOND_US, lease)),
        }
    }

    /// Returns the object to send for a write. It keeps `uid` and `resourceVersion`, which are the
    /// conditions of the write.
    pub(crate) fn after(write: &Write<'_, Lease>, writer: &Writer) -> Lease {
        let mut object = if write.version.exists() {
            write.version.object().clone()
        } else {
            new_object(write.key)
        };
        let keep_until = writer.latest_time.saturating_add(micros(write.keep_for));
        let metadata = &mut object["metadata"];
        // The server keeps its own list.
        remove(metadata, "managedFields");
        metadata["labels"][KEEP_UNTIL] = keep_until.div_ceil(SECOND_US).to_string().into();
        match &write.bytes {
            Some(bytes) => metadata["annotations"][RECORD] = BASE64.encode(bytes).into(),
            None => remove(&mut metadata["annotations"], RECORD),
        }
        match &write.holders {
            Holders::Same => {}
            Holders::None => {
                remove(&mut metadata["annotations"], HOLDER);
                remove(&mut object["spec"], "holderIdentity");
            }
            Holders::New { held_for, tokens } => {
                debug_assert!(!tokens.is_empty(), "a held Lease names a holder");
                let identity = identity(tokens, writer.id);
                metadata["annotations"][HOLDER] = identity.as_str().into();
                hold(&mut object["spec"], identity, *held_for, writer.steady_time);
            }
        }
        Lease(Arc::new(object))
    }
}

fn new_object(key: &[u8]) -> Value {
    let name = name_of(key);
    let mut metadata = json!({"name": name, "labels": {MANAGED_BY: "tenure"}});
    if name.as_bytes() != key {
        metadata["annotations"][KEY] = percent_encode(key, ESCAPED).to_string().into();
    }
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata})
}

/// Writes the fields that client-go reads.
fn hold(spec: &mut Value, identity: String, held_for: Duration, time: u64) {
    let time = Timestamp::from_microsecond(time.cast_signed()).unwrap_or_default();
    let time = Value::from(format!("{time:.6}"));
    if spec["holderIdentity"] != identity {
        spec["acquireTime"] = time.clone();
    }
    // client-go misses a second renewal within one second.
    let seconds = micros(held_for).div_ceil(SECOND_US) + 1;
    spec["leaseDurationSeconds"] = i32::try_from(seconds).unwrap_or(i32::MAX).into();
    spec["holderIdentity"] = identity.into();
    spec["renewTime"] = time;
}

/// Names the holders by their labels. With the id, client-go also notices a renewal by a client
/// whose clock differs.
fn identity(tokens: &[Vec<u8>], writer_id: u32) -> String {
    let labels = tokens.iter().take(MAX_LABELS);
    let labels = Vec::from_iter(labels.map(|token| Token::label_of(token).unwrap_or("unknown")));
    let more = match tokens.len() - labels.len() {
        0 => String::new(),
        count => format!(",+{count}"),
    };
    format!("{}{more}_{writer_id:08x}", labels.join(","))
}

fn remove(object: &mut Value, name: &str) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove(name);
    }
}

fn parse_time(value: &Value) -> Option<u64> {
    let time: Timestamp = value.as_str()?.parse().ok()?;
    time.as_microsecond().try_into().ok()
}
