struct Receipt;

async fn pay(locks: &tenure::Locks) {
    let day = std::time::Duration::from_secs(86_400);
    let _ = locks.once("a", day, async |_| Ok::<_, tenure::Error>(Receipt));
}

fn main() {}
