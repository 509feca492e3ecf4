//! The parts of etcd's gRPC messages that the store uses. Declaring them here saves users the
//! program `protoc`.

use std::str::FromStr;

use prost::Message;

/// Declares messages. Each field is `name: type = number (encoding)`.
macro_rules! messages {
    ($($name:ident { $($field:ident: $kind:ty = $tag:literal ($($encoding:tt)*),)* })*) => {$(
        #[derive(Clone, PartialEq, Message)]
        #[prost(skip_debug)]
        pub(crate) struct $name {
            $(#[prost($($encoding)*, tag = $tag)] pub(crate) $field: $kind,)*
        }
    )*};
}

messages! {
    Header {
        revision: i64 = "3" (int64),
    }
    KeyValue {
        key: Vec<u8> = "1" (bytes = "vec"),
        mod_revision: i64 = "3" (int64),
        value: Vec<u8> = "5" (bytes = "vec"),
        lease: u64 = "6" (uint64),
    }
    Range {
        key: Vec<u8> = "1" (bytes = "vec"),
        range_end: Vec<u8> = "2" (bytes = "vec"),
        limit: i64 = "3" (int64),
        revision: i64 = "4" (int64),
        sort_order: i32 = "5" (int32),
        sort_target: i32 = "6" (int32),
        keys_only: bool = "8" (bool),
    }
    RangeResponse {
        header: Header = "1" (message, required),
        kvs: Vec<KeyValue> = "2" (message, repeated),
        more: bool = "3" (bool),
    }
    Put {
        key: Vec<u8> = "1" (bytes = "vec"),
        value: Vec<u8> = "2" (bytes = "vec"),
        lease: u64 = "3" (uint64),
        ignore_lease: bool = "6" (bool),
    }
    Delete {
        key: Vec<u8> = "1" (bytes = "vec"),
    }
    Compare {
        result: i32 = "1" (int32),
        target: i32 = "2" (int32),
        key: Vec<u8> = "3" (bytes = "vec"),
        create_revision: Option<i64> = "5" (int64, optional),
        mod_revision: Option<i64> = "6" (int64, optional),
        value: Option<Vec<u8>> = "7" (bytes = "vec", optional),
        range_end: Vec<u8> = "64" (bytes = "vec"),
    }
    Txn {
        compare: Vec<Compare> = "1" (message, repeated),
        success: Vec<Step> = "2" (message, repeated),
        failure: Vec<Step> = "3" (message, repeated),
    }
    Step {
        range: Option<Range> = "1" (message, optional),
        put: Option<Put> = "2" (message, optional),
        delete: Option<Delete> = "3" (message, optional),
        txn: Option<Txn> = "4" (message, optional),
    }
    TxnResponse {
        header: Header = "1" (message, required),
        succeeded: bool = "2" (bool),
        responses: Vec<StepResponse> = "3" (message, repeated),
    }
    StepResponse {
        range: Option<RangeResponse> = "1" (message, optional),
        txn: Option<TxnResponse> = "4" (message, optional),
    }
    LeaseGrant {
        seconds: u64 = "1" (uint64),
    }
    LeaseGrantResponse {
        id: u64 = "2" (uint64),
    }
    LeaseRevoke {
        id: u64 = "1" (uint64),
    }
    LeaseTimeToLive {
        id: u64 = "1" (uint64),
        keys: bool = "2" (bool),
    }
    LeaseTimeToLiveResponse {
        seconds_left: i64 = "3" (int64),
        seconds_granted: i64 = "4" (int64),
        keys: Vec<Vec<u8>> = "5" (bytes = "vec", repeated),
    }
    WatchRequest {
        create: Option<WatchCreate> = "1" (message, optional),
        cancel: Option<WatchCancel> = "2" (message, optional),
    }
    WatchCancel {
        watch_id: i64 = "1" (int64),
    }
    WatchCreate {
        key: Vec<u8> = "1" (bytes = "vec"),
        range_end: Vec<u8> = "2" (bytes = "vec"),
        start_revision: i64 = "3" (int64),
        filters: Vec<i32> = "5" (int32, repeated),
        watch_id: i64 = "7" (int64),
    }
    WatchResponse {
        header: Header = "1" (message, required),
        watch_id: i64 = "2" (int64),
        created: bool = "3" (bool),
        canceled: bool = "4" (bool),
        events: Vec<Event> = "11" (message, repeated),
    }
    Event {
        is_deletion: bool = "1" (bool),
        kv: KeyValue = "2" (message, required),
    }
    Authenticate {
        name: String = "1" (string),
        password: Vec<u8> = "2" (bytes = "vec"),
    }
    AuthenticateResponse {
        token: String = "2" (string),
    }
    StatusResponse {
        version: String = "2" (string),
        db_size: i64 = "3" (int64),
        errors: Vec<String> = "8" (string, repeated),
        db_size_quota: i64 = "12" (int64),
    }
}

pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
pub(crate) const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub(crate) const LEASE_REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
pub(crate) const LEASE_TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub(crate) const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
pub(crate) const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// Values of [`Range::sort_order`] and [`Range::sort_target`].
pub(crate) const ASCENDING: i32 = 1;
pub(crate) const BY_CREATION: i32 = 2;
/// Values of [`Compare::result`] and [`Compare::target`].
pub(crate) const EQUAL: i32 = 0;
pub(crate) const GREATER: i32 = 1;
pub(crate) const LESS: i32 = 2;
pub(crate) const CREATE_REVISION: i32 = 1;
pub(crate) const MOD_REVISION: i32 = 2;
pub(crate) const VALUE: i32 = 3;
/// A value of [`WatchCreate::filters`].
pub(crate) const WITHOUT_PUTS: i32 = 0;

impl Range {
    pub(crate) fn of(key: Vec<u8>) -> Range {
        Range {
            key,
            ..Range::default()
        }
    }
}

impl KeyValue {
    pub(crate) fn number<T: FromStr>(&self) -> Option<T> {
        str::from_utf8(&self.value).ok()?.parse().ok()
    }
}

impl Compare {
    /// Compares the revision at which a key was last written. That is 0 if it does not exist.
    pub(crate) fn written(key: Vec<u8>, result: i32, revision: i64) -> Compare {
        Compare {
            result,
            target: MOD_REVISION,
            key,
            mod_revision: Some(revision),
            ..Compare::default()
        }
    }
}

impl Txn {
    pub(crate) fn when(condition: Compare, steps: impl IntoIterator<Item = Step>) -> Txn {
        Txn {
            compare: vec![condition],
            ..Txn::of(steps)
        }
    }

    /// Returns a transaction without conditions.
    pub(crate) fn of(steps: impl IntoIterator<Item = Step>) -> Txn {
        Txn {
            success: steps.into_iter().collect(),
            ..Txn::default()
        }
    }
}

impl Step {
    pub(crate) fn range(range: Range) -> Step {
        Step {
            range: Some(range),
            ..Step::default()
        }
    }

    /// Writes a key that disappears with this lease. With `None`, it keeps the lease that it has.
    pub(crate) fn put(key: Vec<u8>, value: Vec<u8>, lease: Option<u64>) -> Step {
        Step {
            put: Some(Put {
                key,
                value,
                lease: lease.unwrap_or(0),
                ignore_lease: lease.is_none(),
            }),
            ..Step::default()
        }
    }

    pub(crate) fn delete(key: Vec<u8>) -> Step {
        Step {
            delete: Some(Delete { key }),
            ..Step::default()
        }
    }

    pub(crate) fn txn(txn: Txn) -> Step {
        Step {
            txn: Some(txn),
            ..Step::default()
        }
    }
}

impl StepResponse {
    /// Returns the first key that a read has found.
    pub(crate) fn found(&self) -> Option<&KeyValue> {
        self.range.as_ref()?.kvs.first()
    }
}
