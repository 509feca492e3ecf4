//! One interface for Tenure and for the Lock service of etcd.

use std::sync::atomic::{AtomicU64, Ordering};

use prost::Message;
use tenure_client::{Config, Lock, Locks};
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::BenchResult;

/// The lease of the Lock service outlasts the benchmark, so it needs no keep-alives.
const SERVICE_LEASE_SECONDS: i64 = 3_600;

/// A client with a connection of its own.
#[derive(Clone)]
pub(super) enum Client {
    Tenure(Box<Locks>),
    /// The connection, and the id of its lease.
    Service(Channel, i64),
}

pub(super) enum Held {
    Tenure(Lock),
    Service(Channel, LockResponse),
}

#[derive(Clone, Message)]
struct LeaseRequest {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

#[derive(Clone, Message)]
struct LeaseResponse {
    #[prost(int64, tag = "2")]
    id: i64,
}

#[derive(Clone, Message)]
struct LockRequest {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Clone, Message)]
pub(super) struct LockResponse {
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
}

#[derive(Clone, Message)]
struct UnlockRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

impl Client {
    /// `http://` selects the Lock service.
    pub(super) async fn connect(url: String) -> BenchResult<Client> {
        if url.starts_with("http://") {
            let channel = Endpoint::from_shared(url)?.connect().await?;
            let request = LeaseRequest {
                seconds: SERVICE_LEASE_SECONDS,
            };
            let lease: LeaseResponse =
                call(&channel, "/etcdserverpb.Lease/LeaseGrant", request).await?;
            return Ok(Client::Service(channel, lease.id));
        }
        // Each client stands for a process, and plain waiters count their rivals by the labels.
        static CLIENTS: AtomicU64 = AtomicU64::new(0);
        let label = format!("client-{}", CLIENTS.fetch_add(1, Ordering::Relaxed));
        let config = Config::from_url(&url)?.label(label);
        let locks = match config.store_kind() {
            #[cfg(feature = "swap")]
            "kubernetes" => tenure_tokio::open_with(&config, tenure_kubernetes::open)?,
            "etcd" => tenure_tokio::open_with(&config, tenure_etcd::open)?,
            kind => return Err(format!("this build lacks the store {kind}").into()),
        };
        locks.ready().await?;
        Ok(Client::Tenure(Box::new(locks)))
    }

    /// The Lock service is always fair.
    pub(super) async fn acquire(&self, name: String, is_fair: bool) -> BenchResult<Held> {
        Ok(match self {
            Client::Tenure(locks) if is_fair => {
                Held::Tenure(locks.lock(name).fair().acquire().await?)
            }
            Client::Tenure(locks) => Held::Tenure(locks.acquire(name).await?),
            Client::Service(channel, lease) => {
                let request = LockRequest {
                    name,
                    lease: *lease,
                };
                Held::Service(
                    channel.clone(),
                    call(channel, "/v3lockpb.Lock/Lock", request).await?,
                )
            }
        })
    }
}

impl Held {
    pub(super) async fn release(self) -> BenchResult<()> {
        match self {
            Held::Tenure(lock) => assert!(lock.release().await?.confirmed),
            Held::Service(channel, LockResponse { key }) => {
                call::<_, ()>(&channel, "/v3lockpb.Lock/Unlock", UnlockRequest { key }).await?;
            }
        }
        Ok(())
    }
}

async fn call<Q, R>(channel: &Channel, path: &str, request: Q) -> BenchResult<R>
where
    Q: Message + 'static,
    R: Message + Default + 'static,
{
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await?;
    let response = grpc.unary(
        tonic::Request::new(request),
        path.parse()?,
        ProstCodec::default(),
    );
    Ok(response.await?.into_inner())
}
