//! Tests of the lock name: placeholders, fields, escaping and expressions.

use std::fmt::Display;
use std::sync::Mutex;

use tenure::blocking::BlockingLocks;
use tenure::{Error, Held, Locks, locked, once};

use crate::kept_names::Names;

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

#[locked("report:{year}-{month}{N}", locks = locks)]
#[allow(non_snake_case)]
async fn report(locks: &Locks, year: u32, month: u32, N: &str) -> Result<(), Error> {
    Ok(())
}

#[tokio::test]
async fn locked_accepts_any_separator_and_any_parameter() {
    let (locks, names) = Names::observe();
    report(&locks, 2027, 1, "").await.unwrap();
    names.expect("report:2027-1", Some("report:{year}-{month}{N}"));
}

const CLOSE: &str = "billing:close";

#[locked(CLOSE, locks = locks)]
async fn constant(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked(name, locks = locks, metric_name = CLOSE)]
async fn parameter(locks: &Locks, name: String) -> Result<String, Error> {
    Ok(name)
}

#[locked(format!("{}:{id}", prefix.lock().unwrap()), locks = locks)]
async fn computed(locks: &Locks, prefix: &Mutex<&str>, id: u64) -> Result<bool, Error> {
    Ok(prefix.try_lock().is_ok())
}

#[tokio::test]
async fn expression_is_the_whole_name_and_is_not_escaped() {
    let (locks, names) = Names::observe();
    constant(&locks).await.unwrap();
    names.expect("billing:close", None);
    assert_eq!(parameter(&locks, "a:5%".into()).await.unwrap(), "a:5%");
    names.expect("a:5%", Some(CLOSE));
    let call = tokio::spawn(async move { computed(&locks, &Mutex::new("a:b"), 7).await });
    assert_eq!(call.await.unwrap(), Ok(true));
    names.expect("a:b:7", None);
}

#[locked(*name.lock().unwrap(), locks = locks, wait = "0s", busy = None)]
fn on_a_thread(locks: &BlockingLocks, name: &Mutex<&str>) -> Option<bool> {
    Some(name.try_lock().is_ok())
}

#[test]
fn expression_excludes_a_request_with_the_same_name() {
    let locks = tenure::blocking::memory();
    assert_eq!(on_a_thread(&locks, &Mutex::new(CLOSE)), Some(true));
    let _taken = locks.acquire(CLOSE).unwrap();
    assert_eq!(on_a_thread(&locks, &Mutex::new(CLOSE)), None);
}

macro_rules! define {
    ($function:ident, $name:expr) => {
        #[once($name, keep = "1h", locks = locks)]
        async fn $function(locks: &Locks, id: u64) -> Result<u64, Error> {
            Ok(id)
        }
    };
}

const TEMPLATE: &str = "order:{id}";
const TEMPLATE_WITH_FIELD: &str = "order:{id.0}";
const WITH_BRACES: &str = "{orders}:id";

define!(literal_template, "order:{id}");
define!(constant_template, TEMPLATE);
define!(constant_template_with_field, TEMPLATE_WITH_FIELD);
define!(constant_with_braces, WITH_BRACES);

#[tokio::test]
async fn literal_from_a_macro_is_a_template() {
    let (locks, names) = Names::observe();
    literal_template(&locks, 7).await.unwrap();
    names.expect("order:7", Some("order:{id}"));
}

#[tokio::test]
async fn once_refuses_a_constant_that_is_meant_as_a_template() {
    let (locks, names) = Names::observe();
    for result in [
        constant_template(&locks, 7).await,
        constant_template_with_field(&locks, 7).await,
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("placeholders of a constant"), "{error}");
    }
    constant_with_braces(&locks, 7).await.unwrap();
    names.expect(WITH_BRACES, None);
}
