//! How the code that every client runs calls the confirmer.
//!
//! Only [`Confirmer::new`] names these functions. So the linker leaves them out of the step driver,
//! which it could not do after a direct call.

use core::fmt;

use super::Confirmer;
use crate::commands::{Exchange, HeldWrite};
use crate::connection::{Connection, Response};
use crate::error::ConnectionFault;
use crate::leases::LeaseTable;
use crate::queries::QueryId;
use crate::redis::request_tag::RequestTag;
use crate::redis::tables::Tables;
use crate::time::Tick;

type Out = Connection<RequestTag>;
type Reply<'a> = Response<'a, RequestTag>;

pub(in crate::redis) struct ConfirmerHooks {
    pub(in crate::redis) prepare_lease_write:
        fn(&mut Confirmer, &mut Out, &LeaseTable, &Exchange) -> bool,
    pub(in crate::redis) prepare_query: fn(&mut Confirmer, Tick, &mut Out, &Tables, QueryId),
    pub(in crate::redis) submit_waits: fn(&mut Confirmer, Tick, &mut Out, &Tables, bool),
    pub(in crate::redis) holds: fn(&Confirmer, Tick, &Exchange) -> bool,
    pub(in crate::redis) park: fn(&mut Confirmer, Tick, &mut Tables, &RequestTag, HeldWrite),
    pub(in crate::redis) handle_reply:
        fn(&mut Confirmer, Tick, &mut Tables, &Reply<'_>) -> Result<(), ConnectionFault>,
    pub(in crate::redis) end: fn(&mut Confirmer, Tick, &mut Tables, ConnectionFault),
}

pub(super) const HOOKS: ConfirmerHooks = ConfirmerHooks {
    prepare_lease_write: Confirmer::prepare_lease_write,
    prepare_query: Confirmer::prepare_query,
    submit_waits: Confirmer::submit_waits,
    holds: Confirmer::holds,
    park: Confirmer::park,
    handle_reply: Confirmer::handle_reply,
    end: Confirmer::end,
};

// Addresses would differ from run to run.
impl fmt::Debug for ConfirmerHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ConfirmerHooks")
    }
}
