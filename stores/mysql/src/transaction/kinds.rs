//! Lets `once` take a driver's transaction or its `ReadCommitted`, and hand its work the same type.

/// Implements `Statements` for a wrapper, whose `$field` has the transaction `$inner`.
macro_rules! forward_statements {
    ($field:tt: $inner:ty) => {
        type Error = <$inner as Statements>::Error;
        const QUERY_TAKES_SEVERAL: bool = <$inner as Statements>::QUERY_TAKES_SEVERAL;

        fn execute(&mut self, sql: &str) -> impl Future<Output = Result<(), Self::Error>> {
            Statements::execute(&mut self.$field, sql)
        }

        fn query(
            &mut self,
            sql: &str,
        ) -> impl Future<Output = Result<Option<Vec<u8>>, Self::Error>> {
            Statements::query(&mut self.$field, sql)
        }

        fn execute_checked(&mut self, sql: &str) -> impl Future<Output = Result<(), Self::Error>> {
            self.$field.execute_checked(sql)
        }

        fn query_checked(
            &mut self,
            sql: &str,
        ) -> impl Future<Output = Result<Option<Vec<u8>>, Self::Error>> {
            self.$field.query_checked(sql)
        }

        fn error_code(error: &Self::Error) -> Option<u16> {
            <$inner as Statements>::error_code(error)
        }
    };
}
pub(super) use forward_statements;

/// Defines the module `given` for a driver whose transaction is `$plain`, with the lifetime `$t`.
///
/// A plain type parameter would not do. The work of `once` must accept every lifetime of its
/// transaction, or its future is not `Send`. So a `Kind` names the type without its lifetime.
macro_rules! define {
    ($t:lifetime, $plain:ty) => {
        mod given {
            use super::*;

            pub trait Kind {
                type Transaction<$t>: any::Statements<Error = Error>;

                fn plain<'a, $t>(given: &'a mut Self::Transaction<$t>) -> &'a mut $plain;
            }

            pub trait AnyTransaction<$t> {
                type Kind: Kind;

                fn as_given(&mut self) -> &mut <Self::Kind as Kind>::Transaction<$t>;
            }

            #[derive(Debug)]
            pub enum Plain {}

            #[derive(Debug)]
            pub enum Wrapped {}

            impl Kind for Plain {
                type Transaction<$t> = $plain;

                fn plain<'a, $t>(given: &'a mut Self::Transaction<$t>) -> &'a mut $plain {
                    given
                }
            }

            impl Kind for Wrapped {
                type Transaction<$t> = ReadCommitted<$t>;

                fn plain<'a, $t>(given: &'a mut Self::Transaction<$t>) -> &'a mut $plain {
                    given.get_mut()
                }
            }

            impl<$t> AnyTransaction<$t> for $plain {
                type Kind = Plain;

                fn as_given(&mut self) -> &mut Self {
                    self
                }
            }

            impl<$t> AnyTransaction<$t> for ReadCommitted<$t> {
                type Kind = Wrapped;

                fn as_given(&mut self) -> &mut Self {
                    self
                }
            }

            pub(super) async fn once<
                T: Value,
                E: From<tenure_client::Error> + From<Error>,
                K: Kind,
            >(
                transaction: &mut K::Transaction<'_>,
                name: impl AsRef<[u8]>,
                keep: impl Into<TransactionOnceOptions>,
                work: impl AsyncFnOnce(&mut K::Transaction<'_>) -> Result<T, E>,
            ) -> Result<Once<T>, E> {
                warn_of_cluster(K::plain(transaction)).await?;
                any::once(transaction, name, keep, work).await
            }
        }
    };
}
pub(super) use define;
