//! The upgrade steps of the changelog, as edits of the programs of the release.
//!
//! An edit of a page sees only the code of its Rust blocks, without `//! ` and without the `# ` of
//! hidden lines. After a run, `target/compatibility/programs/released` has that code, under the
//! name of the page and with its line numbers.

/// Replaces every occurrence of `old` in some files of the release. Each of them must have one.
pub(crate) struct Edit {
    /// Paths in the release, such as `docs/guide.md` or `examples/02_skip_or_wait.rs`.
    pub(crate) files: &'static [&'static str],
    pub(crate) old: &'static str,
    pub(crate) new: &'static str,
}

/// The edits, in the order in which they are applied. A comment names the step of each group.
pub(crate) const EDITS: &[Edit] = &[
    // `Engine::execute` returns `Progress`.
    Edit {
        files: &["client/src/engine.rs"],
        old: "Vec<Result<Reply, StoreError>>",
        new: "Vec<Result<tenure::engine::Progress, StoreError>>",
    },
    Edit {
        files: &["client/src/engine.rs"],
        old: ".map(execute)",
        new: ".map(execute).map(tenure::engine::Progress::Done)",
    },
    // A transaction lock on MySQL needs `read committed`.
    Edit {
        files: &["stores/mysql/src/transaction.rs"],
        old: "conn.start_transaction(TxOpts::default())",
        new: "transaction::begin_read_committed(conn)",
    },
    Edit {
        files: &["stores/mysql/src/transaction/sqlx.rs"],
        old: "pool.begin()",
        new: "transaction::sqlx::begin_read_committed(pool)",
    },
    // A taken lock is `Error::Taken`.
    Edit {
        files: &[
            "docs/guide.md",
            "docs/http.md",
            "examples/02_skip_or_wait.rs",
            "stores/mysql/src/named_lock.rs",
        ],
        old: "{Attempt, ",
        new: "{",
    },
    Edit {
        files: &["runtime-blocking/src/lib.rs"],
        old: "use tenure_blocking::Attempt;",
        new: "",
    },
    Edit {
        files: &["docs/guide.md", "examples/02_skip_or_wait.rs"],
        old: r#"match locks.try_acquire("report").await? {"#,
        new: r#"match locks.try_acquire("report").await {"#,
    },
    Edit {
        files: &["runtime-blocking/src/lib.rs"],
        old: r#"try_acquire("nightly-report")? {"#,
        new: r#"try_acquire("nightly-report") {"#,
    },
    Edit {
        files: &["docs/http.md"],
        old: "Ok(Attempt::Acquired(lock))",
        new: "Ok(lock)",
    },
    Edit {
        files: &["docs/http.md"],
        old: "Ok(Attempt::Held(_))",
        new: "Err(tenure::Error::Taken { .. })",
    },
    Edit {
        files: &[
            "docs/guide.md",
            "examples/02_skip_or_wait.rs",
            "runtime-blocking/src/lib.rs",
        ],
        old: "Attempt::Held(holder)",
        new: "Err(tenure::Error::Taken { holder })",
    },
    Edit {
        files: &["docs/guide.md", "examples/02_skip_or_wait.rs"],
        old: "Attempt::Acquired(_lock) =>",
        new: "Ok(_lock) =>",
    },
    Edit {
        files: &["runtime-blocking/src/lib.rs"],
        old: "Attempt::Acquired(lock) =>",
        new: "Ok(lock) =>",
    },
    Edit {
        files: &[
            "docs/guide.md",
            "examples/02_skip_or_wait.rs",
            "runtime-blocking/src/lib.rs",
        ],
        old: r#"held by {holder}"),"#,
        new: r#"held by {holder}"), Err(error) => return Err(error),"#,
    },
    Edit {
        files: &["docs/simulation.md"],
        old: "let Some(lock) = locks.try_acquire(\"nightly\").await?.acquired() else {\n        return Ok(\"skipped\");",
        new: "let lock = match locks.try_acquire(\"nightly\").await {\n        Err(Error::Taken { .. }) => return Ok(\"skipped\"), attempt => attempt?,",
    },
    Edit {
        files: &["docs/simulation.md"],
        old: r#"locks.try_acquire("job").await.unwrap().holder().is_some()"#,
        new: r#"matches!(locks.try_acquire("job").await, Err(tenure::Error::Taken { .. }))"#,
    },
    Edit {
        files: &["examples/10_stores.rs"],
        old: r#"try_acquire("newsletter").await?"#,
        new: r#"try_acquire("newsletter").await"#,
    },
    Edit {
        files: &["examples/10_stores.rs"],
        old: "second.acquired().is_none()",
        new: "matches!(second, Err(tenure::Error::Taken { .. }))",
    },
    Edit {
        files: &["examples/07_errors.rs"],
        old: "Error::TimedOut",
        new: "Error::Taken",
    },
    // Transaction locks and `named_lock` return `TransactionLockError`.
    Edit {
        files: &["docs/session-locks.md"],
        old: "let Attempt::Acquired(_timer) = lock_with(&transaction, \"order:42\", &options).await? else {\n    return Err(Busy);",
        new: "let _timer = match lock_with(&transaction, \"order:42\", &options).await {\n    Err(tenure::TransactionLockError::Taken) => return Err(Busy), attempt => attempt?,",
    },
    Edit {
        files: &["stores/mysql/src/named_lock.rs"],
        old: "Result<(), mysql_async::Error>",
        new: "Result<(), tenure::TransactionLockError<mysql_async::Error>>",
    },
    Edit {
        files: &["stores/mysql/src/named_lock.rs"],
        old: r#"if let Attempt::Acquired(_timer) = named_lock::lock_with(conn, "schema", &options).await? {"#,
        new: r#"{ let _timer = named_lock::lock_with(conn, "schema", &options).await?;"#,
    },
    // `release` returns `ReleaseError`.
    Edit {
        files: &["examples/02_skip_or_wait.rs"],
        old: "lock.release())?",
        new: "async { Ok(lock.release().await?) })?",
    },
    Edit {
        files: &["examples/07_errors.rs"],
        old: "lock.release().await)",
        new: "lock.release().await.map_err(Error::from))",
    },
    // The work of `lead` returns a `Result`.
    Edit {
        files: &["docs/guide.md"],
        old: "|term| schedule(term, stopping.clone()))",
        new: "async |term| Ok::<_, Error>(schedule(term, stopping.clone()).await))",
    },
    Edit {
        files: &["docs/guide.md"],
        old: "        pending::<()>().await",
        new: "        pending::<Result<(), Error>>().await",
    },
    Edit {
        files: &["examples/service/src/totals.rs"],
        old: "async move |term: Held| {",
        new: "async move |term: Held| -> Result<()> {",
    },
    // Threads create a request with `request`.
    Edit {
        files: &["runtime-blocking/src/lib.rs"],
        old: r#".lock("order:42")"#,
        new: r#".request("order:42")"#,
    },
    Edit {
        files: &["src/blocking.rs"],
        old: "locks.lock(",
        new: "locks.request(",
    },
    // `IdempotencyLayer` has three constructors, none of which takes `spawn`.
    Edit {
        files: &["docs/http.md"],
        old: "IdempotencyLayer::new(",
        new: "IdempotencyLayer::for_payments(",
    },
    Edit {
        files: &["docs/http.md"],
        old: ".for_payments()",
        new: "",
    },
    Edit {
        files: &["docs/http.md"],
        old: "|task| drop(tokio::spawn(task)),",
        new: "",
    },
    Edit {
        files: &[
            "examples/11_shop/server.rs",
            "examples/service/src/payments.rs",
        ],
        old: "IdempotencyLayer::new(",
        new: "IdempotencyLayer::may_repeat(",
    },
    Edit {
        files: &[
            "examples/11_shop/server.rs",
            "examples/service/src/payments.rs",
        ],
        old: "|payment| drop(tokio::spawn(payment)),",
        new: "",
    },
    // Every handler finishes.
    Edit {
        files: &["docs/http.md"],
        old: ".finish_on_disconnect(|payment| drop(tokio::spawn(payment)))",
        new: "",
    },
    Edit {
        files: &["examples/service/src/shipments.rs"],
        old: ".finish_on_disconnect(|shipment| drop(tokio::spawn(shipment)))",
        new: "",
    },
];
