use tenure::{Error, Locks, locked};

#[locked]
async fn nothing(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked(locks = locks)]
async fn no_name(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("order:{id}")]
async fn no_locks(locks: &Locks, id: u64) -> Result<(), Error> {
    Ok(())
}

struct Shop {
    locks: Locks,
}

impl Shop {
    #[locked("order:{id}", lease = "10s")]
    async fn no_locks(&self, id: u64) -> Result<(), Error> {
        Ok(())
    }
}

#[locked("a", locks = locks, leese = "10s")]
async fn typo(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks, timeout = "10s")]
async fn unknown(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks, wait = "5s", wait = "10s")]
async fn twice(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks, lease = "very short")]
async fn no_duration(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks, lease = 10)]
async fn no_unit(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("order:{}", locks = locks)]
async fn empty_placeholder(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("order:{id:?}", locks = locks)]
async fn formatted_placeholder(locks: &Locks, id: u64) -> Result<(), Error> {
    Ok(())
}

#[locked("order:{id", locks = locks)]
async fn open_placeholder(locks: &Locks, id: u64) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks, fenced = true)]
async fn flag_with_a_value(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks, busy)]
async fn option_without_a_value(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks, min_hold = "1h")]
async fn opposite_of_the_closest_option(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks, fair)]
async fn unrelated_to_the_closest_option(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[tenure::once("a", locks = locks, ttl = "24h")]
async fn keep_or_lease(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("a", locks = locks, ttl = "10s")]
async fn only_a_lease(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

fn main() {}
