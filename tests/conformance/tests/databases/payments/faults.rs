//! Many payments on two replicas, whose connections freeze and break while their clients hang up.

use std::cell::{Cell, RefCell};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::*;

const PAYMENTS: u32 = 1_000;
const CLIENTS: u32 = 8;

#[test]
fn rule_s25_each_of_1000_payments_is_made_once_under_hang_ups_freezes_and_kills() {
    in_each_case(&Database::ALL, &[Form::OneCall], async |case| {
        let proxies = [(); 2].map(|()| start_proxy(&case.database.url()));
        let start = async |at: usize| case.replica_at(&proxies[at].1, 10).await;
        let replicas = RefCell::new([start(0).await, start(1).await]);
        let (done, retries) = (watch::Sender::new(0), Cell::new(0));

        let pay = async |payment: u32| {
            for attempt in 0.. {
                let replica = replicas.borrow()[(payment + attempt) as usize % 2].clone();
                let bank = Box::pin(async {
                    sleep(Duration::from_millis(2)).await;
                    Ok(())
                });
                // Every third client first hangs up somewhere in its payment.
                let patience = match attempt {
                    0 if payment.is_multiple_of(3) => u64::from(payment % 7),
                    _ => 100 << attempt.min(6),
                };
                let answer = replica.pay(&format!("{payment:04}"), bank);
                match timeout(Duration::from_millis(patience), answer).await {
                    Ok(answer) if answer.status == 200 => break,
                    _ => retries.update(|count| count + 1),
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
            for fault in 0..16 {
                let mut done = done.subscribe();
                done.wait_for(|count| *count >= 50 * (fault + 1))
                    .await
                    .unwrap();
                let at = fault as usize % 2;
                let proxy = &proxies[at].0;
                // The server keeps the transactions of a frozen replica open.
                let side = if fault % 8 < 4 {
                    Side::ToServer
                } else {
                    Side::ToClient
                };
                proxy.hold(side);
                sleep(Duration::from_millis(250)).await;
                let is_killed = fault % 4 < 2;
                if is_killed {
                    proxy.cut(Cut::Reset);
                }
                proxy.release(side);
                if is_killed {
                    let restarted = start(at).await;
                    replicas.borrow_mut()[at] = restarted;
                }
            }
        };
        tokio::join!(clients, faults);

        assert!(retries.get() > 16, "the faults have met too few payments");
        let each_once = (0..PAYMENTS).map(|payment| format!("{payment:04}"));
        assert_eq!(case.paid(), Vec::from_iter(each_once));
    });
}
