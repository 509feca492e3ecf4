//! What a scenario can need from a store.

/// Defines `Need` from the name and the description of each need.
macro_rules! needs {
    ($($name:ident: $description:literal,)*) => {
        /// Something that only some stores have.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Need {
            $(#[doc = $description] $name,)*
        }

        impl Need {
            /// All needs, each with its description.
            pub const ALL: &[(Need, &str)] = &[$((Need::$name, $description)),*];
        }
    };
}

needs! {
    // These follow from what the store says that it supports.
    Fences: "fencing tokens",
    Queues: "queues of waiters",
    Shared: "shared locks",
    MinHold: "a minimum hold time",
    Once: "`once`, which stores results",
    List: "`list`",
    Force: "`force_release` and `release_by_token`",
    Reconnect: "a lock survives a reconnect",
    Session: "a lock ends with its connection",
    // These depend on the server, and on what a test can do to it.
    Outsider: "another program can see, take and free a lock",
    Keys: "a lock is a key, whose value and expiry another program can read and write",
    Types: "a key can be a list or another non-string type",
    Case: "names that differ only in case are different locks",
    Expiry: "the lock of a silent client is free after its lease",
    Link: "a connection, which tests can cut, stall, delay and refuse",
    OneRequest: "a command is always one request, so a test can hold back exactly its reply",
    Server: "a server, which tests can restart, freeze and flush",
    Redis: "Lua scripts and a memory limit",
    Notice: "a holder learns of a forced release long before its next renewal",
    Quiet: "a waiter sends nothing until a release wakes it, and a test can see that",
    Push: "clients learn at once of changes that another program makes",
}
