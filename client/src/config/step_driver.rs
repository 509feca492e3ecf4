//! Creates the step driver from the settings.

use tenure_core::driver::{Driver, Host};
use tenure_core::internal::{require_replicas, route_to_socket};

use super::Config;
use crate::types::error::Error;
use crate::url::StoreLocation;
use crate::url::topology::Topology;

impl Config {
    /// Creates a driver with these settings and a host of your own, for a program that has its own event
    /// loop. `tenure_blocking::step_driver` has a ready-made host.
    ///
    /// `host` has to connect to the [`endpoint`](Config::endpoint). Observers do not apply, because
    /// each step returns its event. The driver waits for replicas as every other client does.
    ///
    /// # Errors
    /// Fails if a setting is not valid, or if the URL names another store. Sentinels, a cluster and
    /// `replicas=N` need a host with [`ROUTES`](Host::ROUTES). TLS is refused, because the driver cannot
    /// make `host` encrypt the password. So are a provider of credentials, and defaults for locks,
    /// except for a lease and a wait, which each request replaces.
    pub fn step_driver<H: Host>(&self, host: H) -> Result<Driver<H>, Error> {
        #[cfg(feature = "_tls")]
        if self.tls.is_some() {
            return Err(Error::invalid_input(
                "this host has no TLS; use `tenure_blocking::step_driver`, or encrypt in the host \
                 and begin the URL with redis://",
            ));
        }
        step_driver_with_tls(self, host)
    }
}

/// Like [`Config::step_driver`], for a host that encrypts as the settings ask.
pub fn step_driver_with_tls<H: Host>(config: &Config, host: H) -> Result<Driver<H>, Error> {
    let refuse = |text: &str| Err(Error::invalid_input(text));
    let StoreLocation::Server(_, topology) = &config.location else {
        return refuse("the step driver needs the URL of Redis or Valkey");
    };
    let min_replicas = config.replicas.unwrap_or(0);
    if !H::ROUTES && !matches!(topology, Topology::Server) {
        return refuse(
            "this host has one connection, so it needs the URL of a single server; use \
             `tenure_blocking::step_driver`, or implement `Host::select`",
        );
    }
    if !H::ROUTES && min_replicas > 0 {
        return refuse("with this host, set `replicas` on each request, and not in the URL");
    }
    if let Some(option) = config.defaults.first_beyond_lease_and_wait() {
        return refuse(&format!(
            "the step driver takes `{option}` from each request; remove it from the defaults"
        ));
    }
    if config.provider.is_some() {
        return refuse("the step driver calls no provider of credentials; use its set_credentials");
    }

    let routing = match H::ROUTES {
        true => config.routing(),
        false => route_to_socket(),
    };
    let mut driver =
        Driver::new(host, config.redis_config()?).with_routing(config.with_rule(routing));
    require_replicas(&mut driver, min_replicas);
    Ok(match config.wait_after_restart {
        Some(longest_lease) => driver.with_wait_after_restart(longest_lease),
        None => driver,
    })
}
