//! Creates the clients of a replica.

use tenure_client::internal::has_sentinels;
use tenure_client::runtime::connect_with;
use tenure_client::{Config, Error, Locks};
use tokio::runtime::Handle;

use super::Replica;
use super::exposure::LongHolds;
use super::runtime::{ReplicaRuntime, is_shutting_down};

pub(super) fn default_config() -> Config {
    Config::from_url("redis://redis/").expect("the URL is valid")
}

impl Replica {
    /// Creates a client with the default settings. It connects in the background.
    ///
    /// # Panics
    /// Panics outside the simulation, or if the name of the replica is not a valid label.
    pub fn locks(&self) -> Locks {
        self.locks_with(&default_config())
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Like [`locks`](Replica::locks), with settings. Every `redis://` URL leads to the simulated
    /// server, and every `redis+sentinel://` URL to its sentinels. With [`Config::in_memory`], the client has its own store, and follows the seed too.
    ///
    /// # Errors
    /// Fails if `config` is invalid, or names a file or a database.
    ///
    /// # Panics
    /// Panics outside the simulation.
    pub fn locks_with(&self, config: &Config) -> Result<Locks, Error> {
        let gate = self.gate();
        let runtime = Handle::current();
        let clock = move || {
            let is_dead = gate.has_crashed() || is_shutting_down(&runtime);
            (!is_dead).then(|| gate.replica.sim.now())
        };
        let observer = self.sim.timeline.clone().observer(self.name.clone(), clock);
        let config = config
            .clone()
            .observe(observer)
            .observe(LongHolds(self.sim.clone()));
        self.sim.timeline.note_use_of_tokio();
        let mut runtime = ReplicaRuntime::new(self.clone());
        runtime.has_sentinels = has_sentinels(&config);
        let (locks, driver) = connect_with(runtime, &config)?;
        #[cfg(feature = "turmoil")]
        let driver = super::on_turmoil::detect_crash(self.gate(), driver);
        tokio::spawn(self.run(driver));
        Ok(locks)
    }
}
