use tenure::{Error, Locks, locked};

// The compiler accepts this signature, but the attribute cannot parse it.
macro_rules! define {
    ($step:block) => {
        #[locked("a", locks = locks)]
        async fn work(locks: &Locks) -> Result<[u8; { $step 1 }], Error> {
            locks.ready().await.map(|()| [0])
        }
    };
}

define!({});

fn main() {}
