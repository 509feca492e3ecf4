//! A client as people write it by hand on `mysql_async`. It uses `get_lock`, whose locks last as
//! long as the session, and rows that are renewed one by one.

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Opts};
use tokio::runtime::Runtime;

use super::pool::{Pooled, Step};
use super::{DatabaseClient, WorkloadClient, runtime};
use crate::BenchResult;

const TABLE: &str = "create table if not exists by_hand (id bigint primary key, token varchar(40) not null, ends datetime(6) not null);
    truncate by_hand";
const RENEW: &str =
    "update by_hand set ends = now(6) + interval 30 second where id = ? and token = 'me'";

pub(crate) struct MySqlClient {
    conn: Conn,
    held: usize,
    runtime: Runtime,
}

impl Pooled for Conn {
    async fn connect(url: &str) -> BenchResult<Conn> {
        let mut conn = Conn::new(Opts::from_url(url)?).await?;
        let table = "create table if not exists pooled (name varbinary(255) primary key, token varchar(40) not null, ends datetime(6) not null)";
        conn.query_drop(table).await?;
        Ok(conn)
    }

    async fn execute(&mut self, step: Step, name: &str, token: &str) -> BenchResult<u64> {
        let sql = match step {
            Step::Insert => "insert ignore into pooled values (?, ?, now(6) + interval 30 second)",
            Step::Delete => "delete from pooled where name = ? and token = ?",
        };
        self.exec_drop(sql, (name, token)).await?;
        Ok(self.affected_rows())
    }
}

impl DatabaseClient for MySqlClient {
    type Pooled = Conn;

    fn connect(url: &str) -> BenchResult<MySqlClient> {
        let runtime = runtime()?;
        let conn = runtime.block_on(Conn::new(Opts::from_url(url)?))?;
        Ok(MySqlClient {
            conn,
            held: 0,
            runtime,
        })
    }

    fn later_connections(&mut self) -> BenchResult<u32> {
        let sql = "select count(*) from information_schema.processlist where id > connection_id()";
        let count = self.runtime.block_on(self.conn.query_first(sql))?;
        Ok(count.unwrap_or_default())
    }

    fn round_trips(&mut self, times: usize) -> BenchResult<()> {
        (0..times).try_for_each(|_| self.execute("select 1"))
    }
}

impl MySqlClient {
    /// Executes a statement that returns 1 if it has succeeded.
    fn execute(&mut self, sql: &str) -> BenchResult<()> {
        let reply = self.conn.exec_first::<Option<i64>, _, _>(sql, ());
        match self.runtime.block_on(reply)?.flatten() {
            Some(1) => Ok(()),
            _ => Err(format!("{sql} was refused").into()),
        }
    }
}

impl WorkloadClient for MySqlClient {
    fn pairs(&mut self, _tasks: usize, times: usize) -> BenchResult<()> {
        (0..times).try_for_each(|_| {
            self.execute("select get_lock('job', 0)")?;
            self.release()
        })
    }

    fn hold(&mut self, count: usize) -> BenchResult<()> {
        self.held = count;
        self.runtime.block_on(async {
            self.conn.query_drop(TABLE).await?;
            let rows = (1..=count).map(|id| (id,));
            let fill = "insert into by_hand values (?, 'me', now(6))";
            Ok(self.conn.exec_batch(fill, rows).await?)
        })
    }

    fn renew_all(&mut self, times: usize) -> BenchResult<()> {
        self.runtime.block_on(async {
            for _ in 0..times {
                for id in 1..=self.held {
                    self.conn.exec_drop(RENEW, (id,)).await?;
                }
            }
            Ok(())
        })
    }

    fn acquire(&mut self) -> BenchResult<()> {
        self.execute("select get_lock('job', 60)")
    }

    fn release(&mut self) -> BenchResult<()> {
        self.execute("select release_lock('job')")
    }
}
