//! Many payments on two processes, which freeze and are killed while their clients hang up.

use std::cell::Cell;
use std::{fs, io};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tenure_support::Folder;
use tenure_support::process::{Launch, Process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::sleep;

use super::*;

const PAYMENTS: u32 = 1_000;
const CLIENTS: u32 = 8;

const TEST: &str = "payments::faults::rule_s25_each_of_1000_payments_is_made_once_under_hang_ups_freezes_and_kills";
/// Makes the test's program a replica. It has the driver and the URL.
const REPLICA: &str = "TENURE_TEST_REPLICA";
const SOCKET: &str = "socket";
const READY: &str = "the replica listens";

#[test]
fn rule_s25_each_of_1000_payments_is_made_once_under_hang_ups_freezes_and_kills() {
    if let Ok(setting) = env::var(REPLICA) {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        return runtime.block_on(serve(&setting));
    }
    in_each_case(&Database::ALL, &[Form::OneCall], async |case| {
        let replicas = [(); 2].map(|()| start(case));
        let (done, timeouts) = (watch::Sender::new(0), watch::Sender::new(0));
        let cut_off = Cell::new(0);

        let pay = async |payment: u32| {
            for attempt in 0.. {
                // Every third client first hangs up somewhere in its payment.
                let patience = match attempt {
                    0 if payment.is_multiple_of(3) => u64::from(payment % 7),
                    _ => 100 << attempt.min(6),
                };
                let answer = ask(&replicas[(payment + attempt) as usize % 2], payment);
                match timeout(Duration::from_millis(patience), answer).await {
                    Ok(Ok(200)) => break,
                    Ok(Ok(status)) => assert_eq!(status, 409),
                    Ok(Err(_)) => cut_off.update(|count| count + 1),
                    Err(_) => timeouts.send_modify(|count| *count += u32::from(patience >= 100)),
                }
            }
            done.send_modify(|count| *count += 1);
        };
        let clients = join_all((0..CLIENTS).map(async |client| {
            for payment in (client..PAYMENTS).step_by(CLIENTS as usize) {
                pay(payment).await;
            }
        }));
        let faults = async {
            let reaches = async |count: &watch::Sender<u32>, target| {
                drop(count.subscribe().wait_for(|it| *it >= target).await);
            };
            for fault in 0..12 {
                reaches(&done, 50 * (fault + 1)).await;
                let replica = &replicas[fault as usize % 2];
                let (freezes, is_killed) = (fault % 3 != 0, fault % 3 != 1);
                if freezes {
                    // The server keeps its transactions open, and their clients retry at the other.
                    replica.freeze(true);
                    let target = *timeouts.borrow() + CLIENTS;
                    reaches(&timeouts, target).await;
                }
                match is_killed {
                    true => replica.restart(),
                    false => replica.freeze(false),
                }
            }
        };
        tokio::join!(clients, faults);

        assert!(cut_off.get() > 0, "no kill has met a payment");
        let each_once = (0..PAYMENTS).map(|payment| format!("{payment:04}"));
        assert_eq!(case.paid(), Vec::from_iter(each_once));
    });
}

fn start(case: &Case<'_>) -> Process {
    let mut launch = Launch::new(env::current_exe().unwrap(), &Folder::new().unwrap());
    let setting = format!("{:?} {}", case.driver, case.database.url());
    let arguments = [TEST, "--exact", "--nocapture"];
    launch.command.args(arguments).env(REPLICA, setting);
    launch.start(|it| it.log().contains(READY)).unwrap()
}

/// Returns the status of the response. Dropping the future hangs up.
async fn ask(replica: &Process, payment: u32) -> io::Result<u16> {
    let mut stream = UnixStream::connect(replica.folder().join(SOCKET)).await?;
    stream.write_u32(payment).await?;
    stream.read_u16().await
}

async fn serve(setting: &str) {
    let (driver, url) = match setting.split_once(' ').unwrap() {
        ("Sqlx", url) => (Driver::Sqlx, url),
        (_, url) => (Driver::Native, url),
    };
    let replica = Replica {
        pool: Pool::open(url, driver, 10).await,
        form: Form::OneCall,
        layer: layer(),
    };
    let _ = fs::remove_file(SOCKET);
    let listener = UnixListener::bind(SOCKET).unwrap();
    println!("{READY}");
    loop {
        tokio::spawn(answer(replica.clone(), listener.accept().await.unwrap().0));
    }
}

async fn answer(replica: Replica, mut stream: UnixStream) -> io::Result<()> {
    let key = format!("{:04}", stream.read_u32().await?);
    let bank = Box::pin(sleep(Duration::from_millis(2)).map(Ok));
    tokio::select! {
        answer = replica.pay(&key, bank) => stream.write_u16(answer.status).await,
        hang_up = stream.read_u8() => hang_up.map(drop),
    }
}
