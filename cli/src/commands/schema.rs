//! `tenure schema`: prints the SQL that creates the tables in a database, or the Role for
//! Kubernetes.

#[cfg(feature = "postgres")]
mod postgres;

use tenure::DatabaseUrl;
use tenure_client::internal::config_without_connection;

use crate::exit::{self, ExitError};
use crate::print::print;
use crate::store::{SelectedStore, StoreArgs};

/// Print the tables for a database, or the Role for Kubernetes
#[derive(Debug, clap::Args)]
#[command(before_help = "Example: tenure schema --store postgres:// | psql shop")]
#[command(max_term_width = 80)]
#[command(
    after_help = "For a database user without permission to create tables. Does not connect to the \
        store: `postgres://`, `mysql://` or `kubernetes://` is enough as the URL. Exit status: 0, \
        64 usage error."
)]
pub(crate) struct SchemaArgs {
    #[command(flatten)]
    store: StoreArgs,
}

pub(crate) fn schema(args: &SchemaArgs) -> Result<u8, ExitError> {
    let store = SelectedStore::from_args_or_settings(&args.store, config_without_connection)?;
    let database = store.as_ref().and_then(|store| store.config().database());
    let database = database.filter(|url| !url.has_session_locks());
    let text = match database.map(DatabaseUrl::kind) {
        #[cfg(feature = "postgres")]
        Some("postgres") => {
            let schema = database.and_then(postgres::only_schema);
            let schema = schema.as_deref();
            sql_with_instructions(
                "PostgreSQL",
                &postgres::grants(schema),
                &postgres::create_tables(schema),
            )
        }
        #[cfg(feature = "mysql")]
        Some("mysql") => sql_with_instructions(
            "MySQL and MariaDB",
            "grant select, insert, update, delete on tenure_locks to app;\n\
             --   grant select, insert, update, delete on tenure_holders to app;\n\
             --   grant select, insert, update, delete on tenure_queue to app;\n\
             --   grant select, insert, update, delete on tenure_results to app;\n\
             --   grant select, insert, update on tenure_transactions to app;",
            tenure::mysql::CREATE_TABLES,
        ),
        Some("kubernetes") => role(database.and_then(|url| url.setting("namespace"))),
        _ => {
            "-- This store needs no tables. For the tables of a database, use --store postgres:// \
             or --store mysql://\n"
                .to_owned()
        }
    };
    print(&text)?;
    Ok(exit::SUCCESS)
}

/// Without a namespace, `kubectl apply` chooses one.
fn role(namespace: Option<&str>) -> String {
    let namespace = namespace.map_or(String::new(), |name| format!(", namespace: \"{name}\""));
    format!(
        "# Lets pods with `serviceAccountName: tenure` keep locks in Leases. Pass this to `kubectl apply -f -`.
apiVersion: v1
kind: ServiceAccount
metadata: {{ name: tenure{namespace} }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ name: tenure{namespace} }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update, delete, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ name: tenure{namespace} }}
roleRef: {{ apiGroup: rbac.authorization.k8s.io, kind: Role, name: tenure }}
subjects:
  - {{ kind: ServiceAccount, name: tenure }}
"
    )
}

#[cfg(any(feature = "mysql", feature = "postgres"))]
fn sql_with_instructions(server: &str, grant: &str, create_tables: &str) -> String {
    format!(
        "-- The tables in which Tenure keeps locks on {server}.\n\
         -- Then allow the database user of your application (here: app) to use them:\n\
         --   {grant}\n\
         {create_tables}\n"
    )
}
