//! Tests of the lock name: placeholders, fields and escaping.

use std::fmt::Display;

use tenure::{Error, Held, Locks, locked};

struct Debit {
    account: Account,
    amount: u64,
}

struct Account(u32, &'static str);

#[locked("account:{debit.account.0}:{debit.account.1}", locks = locks, held = held)]
async fn debit(locks: &Locks, debit: Debit) -> Result<(u64, Held), Error> {
    Ok((debit.amount, held))
}

#[tokio::test]
async fn lock_name_can_contain_fields_of_a_parameter() {
    let command = Debit {
        account: Account(7, "EUR"),
        amount: 42,
    };
    let (amount, held) = debit(&tenure::memory(), command).await.unwrap();
    assert_eq!((amount, held.name()), (42, b"account:7:EUR".as_slice()));
}

struct Tenant {
    locks: Locks,
    id: u32,
}

impl Tenant {
    #[locked("{self.id}:{{settings}}:100%", locks = self.locks, held = held)]
    async fn literal(&self) -> Result<Held, Error> {
        Ok(held)
    }
}

#[tokio::test]
async fn literal_text_in_a_lock_name_template_is_not_escaped() {
    let tenant = Tenant {
        locks: tenure::memory(),
        id: 3,
    };
    assert_eq!(tenant.literal().await.unwrap().name(), b"3:{settings}:100%");
}

#[locked("{a}:{b}", locks = locks, held = held)]
async fn pair(locks: &Locks, a: impl Display, b: &str) -> Result<String, Error> {
    Ok(String::from_utf8(held.name().to_vec()).unwrap())
}

#[tokio::test]
async fn values_in_a_lock_name_template_are_escaped() {
    let locks = tenure::memory();
    let cases = [
        ("a:b", "", "a%3Ab:"),
        ("a", "b", "a:b"),
        ("a", ":b", "a:%3Ab"),
        ("{100%}", "\n\u{7f}", "%7B100%25%7D:%0A%7F"),
        ("Zürich", "a b/c", "Zürich:a b/c"),
    ];
    for (a, b, name) in cases {
        assert_eq!(pair(&locks, a, b).await.unwrap(), name);
    }
    assert_eq!(pair(&locks, 1.5, "").await.unwrap(), "1.5:");
}
