//! A client as people write it by hand on `tokio-postgres`. It uses advisory locks, which last as long as the session, and rows that are
//! renewed one by one.

use tokio::runtime::Runtime;
use tokio_postgres::{NoTls, Statement};

use super::{DatabaseClient, WorkloadClient, runtime};
use crate::BenchResult;

/// The key of the advisory lock.
const KEY: i64 = 4_711;
const TABLE: &str = "create table if not exists by_hand (id bigint primary key, token text not null, ends timestamptz not null);
    truncate by_hand";
const RENEW: &str =
    "update by_hand set ends = now() + interval '30 s' where id = $1 and token = 'me'";

pub(crate) struct PostgresClient {
    client: tokio_postgres::Client,
    select: Statement,
    try_lock: Statement,
    lock: Statement,
    unlock: Statement,
    held: i64,
    runtime: Runtime,
}

impl DatabaseClient for PostgresClient {
    fn connect(url: &str) -> BenchResult<PostgresClient> {
        let runtime = runtime()?;
        let (client, connection) = runtime.block_on(tokio_postgres::connect(url, NoTls))?;
        runtime.spawn(connection);
        let prepare = |sql| runtime.block_on(client.prepare(sql));
        Ok(PostgresClient {
            select: prepare("select 1")?,
            try_lock: prepare("select pg_try_advisory_lock($1)")?,
            lock: prepare("select pg_advisory_lock($1)")?,
            unlock: prepare("select pg_advisory_unlock($1)")?,
            held: 0,
            client,
            runtime,
        })
    }

    fn round_trips(&mut self, times: usize) -> BenchResult<()> {
        self.runtime.block_on(async {
            for _ in 0..times {
                self.client.query_one(&self.select, &[]).await?;
            }
            Ok(())
        })
    }
}

impl WorkloadClient for PostgresClient {
    fn pairs(&mut self, _tasks: usize, times: usize) -> BenchResult<()> {
        self.runtime.block_on(async {
            for _ in 0..times {
                for statement in [&self.try_lock, &self.unlock] {
                    let row = self.client.query_one(statement, &[&KEY]).await?;
                    assert!(row.get::<_, bool>(0));
                }
            }
            Ok(())
        })
    }

    fn hold(&mut self, count: usize) -> BenchResult<()> {
        self.held = count.try_into()?;
        let fill = format!(
            "{TABLE}; insert into by_hand select id, 'me', now() from generate_series(1, {count}) id"
        );
        Ok(self.runtime.block_on(self.client.batch_execute(&fill))?)
    }

    fn renew_all(&mut self, times: usize) -> BenchResult<()> {
        self.runtime.block_on(async {
            let renew = self.client.prepare(RENEW).await?;
            for _ in 0..times {
                for id in 1..=self.held {
                    assert_eq!(self.client.execute(&renew, &[&id]).await?, 1);
                }
            }
            Ok(())
        })
    }

    fn acquire(&mut self) -> BenchResult<()> {
        let lock = self.client.query_one(&self.lock, &[&KEY]);
        self.runtime.block_on(lock)?;
        Ok(())
    }

    fn release(&mut self) -> BenchResult<()> {
        let unlock = self.client.query_one(&self.unlock, &[&KEY]);
        assert!(self.runtime.block_on(unlock)?.get::<_, bool>(0));
        Ok(())
    }
}
