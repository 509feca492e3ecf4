//! A caller of `transaction::once` with which a test can act before each statement of Tenure.

use futures_util::FutureExt as _;
use mysql::Conn;
use mysql::prelude::Queryable as _;
use tenure_client::once::Keep;
use tenure_mysql::transaction::any;
use tenure_support::Failure;
use tenure_support::servers::mysql::Server;

/// The table for [`Caller::write`].
pub(crate) const CREATE_EFFECTS: &str = "create table effects (id serial primary key, text text)";

pub(crate) struct Caller<'a, const HAS_CODES: bool = true> {
    conn: Conn,
    pub(crate) before_statement: Box<dyn FnMut() + 'a>,
}

impl<const HAS_CODES: bool> Caller<'_, HAS_CODES> {
    pub(crate) fn begin(server: &Server) -> Self {
        let mut conn = Conn::new(server.url().as_str()).unwrap();
        conn.query_drop("begin").unwrap();
        Caller {
            conn,
            before_statement: Box::new(|| ()),
        }
    }

    pub(crate) fn run(&mut self, sql: &str) -> Result<(), Failure> {
        Ok(self.conn.query_drop(sql)?)
    }

    pub(crate) fn write(&mut self, text: &str) -> Result<(), Failure> {
        self.run(&format!("insert into effects (text) values ('{text}')"))
    }

    /// The work writes its name, and then calls `rest`.
    pub(crate) fn once(
        &mut self,
        name: &str,
        keep: impl Into<Keep>,
        rest: impl FnOnce(&mut Self) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let work = async |caller: &mut Self| caller.write(name).and_then(|()| rest(caller));
        let once = any::once(self, name, keep, work).now_or_never();
        once.expect("the driver blocks").map(|once| once.value)
    }
}

impl<const HAS_CODES: bool> any::Statements for Caller<'_, HAS_CODES> {
    type Error = mysql::Error;

    async fn execute(&mut self, sql: &str) -> mysql::Result<()> {
        self.query(sql).await.map(drop)
    }

    async fn query(&mut self, sql: &str) -> mysql::Result<Option<Vec<u8>>> {
        (self.before_statement)();
        self.conn.query_first(sql)
    }

    fn error_code(error: &mysql::Error) -> Option<u16> {
        match error {
            mysql::Error::MySqlError(error) if HAS_CODES => Some(error.code),
            _ => None,
        }
    }
}
