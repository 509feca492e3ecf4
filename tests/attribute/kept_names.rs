//! Tests that the replacement for a refused template gives the names that the template gave in
//! 0.1.11. `tests/macros` checks that these are the replacements that the compiler shows.

use std::sync::{Arc, Mutex};

use tenure::{Config, Error, Event, Locks, Observer, locked, once};

const NAME: &str = "billing:close";

struct Settings {
    region: &'static str,
}

static SETTINGS: Settings = Settings { region: "eu:1" };

struct Order {
    id: u64,
}

#[locked(tenure::escape(&NAME), metric_name = "{NAME}", locks = locks)]
async fn constant(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked(tenure::escape(&name), metric_name = "{name}", locks = locks)]
async fn parameter(locks: &Locks, name: &str) -> Result<(), Error> {
    Ok(())
}

#[once(tenure::escape(&order.id), metric_name = "{order.id}", keep = "1h", locks = locks)]
async fn field(locks: &Locks, order: Order) -> Result<(), Error> {
    Ok(())
}

#[locked(
    format!("{}:{{\"100%\"}}:{}", tenure::escape(&SETTINGS.region), tenure::escape(&user)),
    metric_name = "{SETTINGS.region}:{{\"100%\"}}:{user}",
    locks = locks
)]
async fn constant_in_text(locks: &Locks, user: String) -> Result<(), Error> {
    Ok(())
}

#[once(
    format!("webhook:{}-{}", tenure::escape(&shop), tenure::escape(&event)),
    metric_name = "webhook:{shop}-{event}",
    keep = "1h",
    locks = locks
)]
async fn dash(locks: &Locks, shop: &str, event: u64) -> Result<(), Error> {
    Ok(())
}

#[once(
    format!("webhook:{}:{}{}", tenure::escape(&shop), tenure::escape(&kind), tenure::escape(&event)),
    metric_name = "webhook:{shop}:{kind}{event}",
    keep = "1h",
    locks = locks
)]
async fn joined(locks: &Locks, shop: &str, kind: &str, event: u64) -> Result<(), Error> {
    Ok(())
}

#[locked(::tenure::escape(&name), locks = locks, metric_name = "job", crate = ::tenure)]
async fn with_options(locks: &Locks, name: &str) -> Result<(), Error> {
    Ok(())
}

#[once(
    format!("{}:{}", tenure::escape(&NAME), tenure::escape(&id)),
    metric_name = "{NAME}:{id}",
    keep = "1h",
    locks = locks
)]
async fn constant_prefix(locks: &Locks, id: u64) -> Result<(), Error> {
    Ok(())
}

#[once(
    format!("mail:{}:{}", tenure::escape(&list), tenure::escape(&topic)),
    metric_name = "mail:{list}:{topic}",
    keep = "1h",
    locks = locks
)]
async fn empty(locks: &Locks, list: &str, topic: &str) -> Result<(), Error> {
    Ok(())
}

/// Records the name and the metric name of each lock that is acquired.
#[derive(Default)]
pub(crate) struct Names(Mutex<Vec<(String, Option<&'static str>)>>);

impl Names {
    pub(crate) fn observe() -> (Locks, Arc<Names>) {
        let names = Arc::new(Names::default());
        let config = Config::in_memory();
        let locks = tenure::memory_config(&config.observe(Arc::clone(&names)));
        (locks.unwrap(), names)
    }

    #[track_caller]
    pub(crate) fn expect(&self, name: &str, metric_name: Option<&'static str>) {
        let seen = std::mem::take(&mut *self.0.lock().unwrap());
        assert_eq!(seen, [(name.to_owned(), metric_name)]);
    }
}

impl Observer for Names {
    fn event(&self, event: &Event<'_>) {
        if let Event::Acquired { lock, .. } = event {
            let name = String::from_utf8(lock.name().to_vec()).unwrap();
            self.0.lock().unwrap().push((name, lock.metric_name()));
        }
    }
}

#[tokio::test]
async fn replacement_of_a_single_placeholder_keeps_its_names() {
    let (locks, names) = Names::observe();
    constant(&locks).await.unwrap();
    names.expect("billing%3Aclose", Some("{NAME}"));
    parameter(&locks, "{ü}:5%\n").await.unwrap();
    names.expect("%7Bü%7D%3A5%25%0A", Some("{name}"));
    field(&locks, Order { id: 42 }).await.unwrap();
    names.expect("42", Some("{order.id}"));
    with_options(&locks, "a:b").await.unwrap();
    names.expect("a%3Ab", Some("job"));
}

#[tokio::test]
async fn replacement_of_a_template_with_a_constant_keeps_its_names() {
    let (locks, names) = Names::observe();
    constant_in_text(&locks, "a:b".into()).await.unwrap();
    let template = r#"{SETTINGS.region}:{{"100%"}}:{user}"#;
    names.expect(r#"eu%3A1:{"100%"}:a%3Ab"#, Some(template));
    constant_prefix(&locks, 7).await.unwrap();
    names.expect("billing%3Aclose:7", Some("{NAME}:{id}"));
}

#[tokio::test]
async fn replacement_of_a_template_without_a_colon_keeps_its_names() {
    let (locks, names) = Names::observe();
    dash(&locks, "north:east", 7).await.unwrap();
    names.expect("webhook:north%3Aeast-7", Some("webhook:{shop}-{event}"));
    joined(&locks, "north", "5%", 7).await.unwrap();
    names.expect("webhook:north:5%257", Some("webhook:{shop}:{kind}{event}"));
}

#[tokio::test]
async fn expression_keeps_the_names_of_a_template_with_an_empty_value() {
    let (locks, names) = Names::observe();
    empty(&locks, "a:b", "").await.unwrap();
    names.expect("mail:a%3Ab:", Some("mail:{list}:{topic}"));
}

#[tokio::test]
async fn metric_name_in_the_options_replaces_the_template() {
    const OPTIONS: tenure::LockOptions = tenure::LockOptions::new().metric_name("orders");

    #[locked("order:{id}", locks = locks, options = OPTIONS)]
    async fn ship(locks: &Locks, id: u64) -> Result<(), Error> {
        Ok(())
    }

    let (locks, names) = Names::observe();
    ship(&locks, 7).await.unwrap();
    names.expect("order:7", Some("orders"));
}
