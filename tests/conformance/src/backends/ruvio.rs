//! A real Ruvio behind a proxy.

use std::sync::Mutex;
use std::time::Duration;

use tenure_client::{Config, Error};
use tenure_support::servers::redis::ruvio::Ruvio;
use tenure_support::{Client, Failure, Proxy};

use super::{locked, make_list, proxy_error, read_key};
use crate::backend::{Backend, Connected, Key, Link};
use crate::runtime::TestRuntime;

pub(crate) struct InRuvio {
    server: Ruvio,
    client: Mutex<Client>,
}

impl InRuvio {
    pub(crate) fn start() -> Result<Self, Failure> {
        let server = Ruvio::start("memory")?;
        let client = Mutex::new(server.client()?);
        Ok(Self { server, client })
    }
}

impl Backend for InRuvio {
    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let proxy = Proxy::start(self.server.addr()).map_err(|error| proxy_error(&error))?;
        let config = settings(Config::from_url(&proxy.url())?);
        prepare(&proxy);
        Ok((runtime.open(&config)?, Box::new(proxy)))
    }

    fn read_key(&self, key: &str) -> Result<Option<Key>, Failure> {
        read_key(&mut locked(&self.client), key)
    }

    fn delete(&self, key: &str) -> Result<bool, Failure> {
        locked(&self.client).del(key)
    }

    fn put(&self, key: &str, value: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        locked(&self.client).set(key, value, ttl)
    }

    fn make_list(&self, key: &str) -> Result<(), Failure> {
        make_list(&mut locked(&self.client), key)
    }
}
