//! How the code that every client runs calls the router.
//!
//! Only [`Router::new`] names these functions. So the linker leaves them out of a program that
//! creates no router, which it could not do after a direct call.

use core::fmt;

use super::Router;
use crate::leases::{LeaseTable, Op};
use crate::queries::{QueryId, StoreFacts};
use crate::redis::tables::{Outage, Tables};
use crate::time::Tick;

pub(in crate::redis) struct RouterHooks {
    pub(in crate::redis) timer: fn(&Router, &Tables) -> Option<Tick>,
    pub(in crate::redis) handle_timeout: fn(&mut Router, Tick, &mut Tables),
    pub(in crate::redis) withdraw: fn(&mut Router, Tick, &mut LeaseTable, &Op),
    pub(in crate::redis) withdraw_query: fn(&mut Router, QueryId) -> bool,
    pub(in crate::redis) separates: fn(&Router, &[u8], &[u8]) -> bool,
    pub(in crate::redis) add_facts: fn(&Router, &mut StoreFacts),
    pub(in crate::redis) name_first_seed: fn(&Router, &mut Outage),
    pub(in crate::redis) set_credentials: fn(&mut Router, &Tables, Option<&str>, &str),
}

pub(super) const HOOKS: RouterHooks = RouterHooks {
    timer: Router::timer,
    handle_timeout: Router::handle_timeout,
    withdraw: Router::withdraw,
    withdraw_query: Router::withdraw_query,
    separates: Router::separates,
    add_facts: Router::add_facts,
    set_credentials: Router::set_credentials,
    name_first_seed: |router, outage| {
        if let Some(address) = router.first_seed() {
            outage.name_address(address, None);
        }
    },
};

// Addresses would differ from run to run.
impl fmt::Debug for RouterHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RouterHooks")
    }
}
