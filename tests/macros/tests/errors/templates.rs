use tenure::{Error, Locks, locked, once};

const NAME: &str = "billing:close";

struct Settings {
    region: &'static str,
}

static SETTINGS: Settings = Settings { region: "eu:1" };

struct Order {
    id: u64,
}

#[locked("{NAME}", locks = locks)]
async fn constant(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("{name}", locks = locks)]
async fn parameter(locks: &Locks, name: &str) -> Result<(), Error> {
    Ok(())
}

#[once("{order.id}", keep = "1h", locks = locks)]
async fn field(locks: &Locks, order: Order) -> Result<(), Error> {
    Ok(())
}

#[locked("{SETTINGS.region}:{{\"100%\"}}:{user}", locks = locks)]
async fn constant_in_text(locks: &Locks, user: String) -> Result<(), Error> {
    Ok(())
}

#[once("webhook:{shop}-{event}", keep = "1h", locks = locks)]
async fn dash(locks: &Locks, shop: &str, event: u64) -> Result<(), Error> {
    Ok(())
}

#[once("webhook:{shop}:{kind}{event}", keep = "1h", locks = locks)]
async fn joined(locks: &Locks, shop: &str, kind: &str, event: u64) -> Result<(), Error> {
    Ok(())
}

#[locked("{name}", locks = locks, metric_name = "job", crate = ::tenure)]
async fn with_options(locks: &Locks, name: &str) -> Result<(), Error> {
    Ok(())
}

#[once("{NAME}:{id}", keep = "1h", locks = locks)]
async fn constant_prefix(locks: &Locks, id: u64) -> Result<(), Error> {
    Ok(())
}

#[once(concat!("webhook:", "{id}"), keep = "1h", locks = locks)]
async fn concatenated(locks: &Locks, id: u64) -> Result<(), Error> {
    Ok(())
}

#[once(b"webhook:{id}", keep = "1h", locks = locks)]
async fn bytes(locks: &Locks, id: u64) -> Result<(), Error> {
    Ok(())
}

fn main() {}
