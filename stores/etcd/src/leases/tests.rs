//! Clients on a model of etcd's leases, in virtual time.

use tenure_core::fence::DAY_US;

use super::*;

const LEASE: Duration = Duration::from_secs(30);
const DAY: Duration = Duration::from_micros(DAY_US);
const WEEK: Duration = DAY.saturating_mul(7);

#[derive(Default)]
struct Model {
    time: Duration,
    /// The end and the own key of each lease.
    leases: BTreeMap<u64, (Duration, Option<OwnKey>)>,
    locks: BTreeMap<Vec<u8>, Chosen>,
    grants: u64,
    most_leases: usize,
}

impl Model {
    fn now(&self) -> Now {
        Now {
            tick: Tick::ZERO + self.time,
            wall_us: micros(self.time),
        }
    }

    fn advance(&mut self, span: Duration) {
        self.time += span;
    }

    fn expire(&mut self) {
        self.leases.retain(|_, (end, _)| *end > self.time);
        (self.locks).retain(|_, lock| self.leases.contains_key(&lock.record));
    }

    fn left(&self, id: u64) -> Duration {
        self.leases[&id].0.saturating_sub(self.time)
    }

    fn grant(&mut self, client: &mut Leases, grant: Grant) {
        self.expire();
        self.grants += 1;
        let length = Duration::from_secs(grant.seconds);
        (self.leases).insert(self.grants, (self.time + length, None));
        self.most_leases = self.most_leases.max(self.leases.len());
        client.add(self.now(), self.grants, grant);
    }

    /// Lets time pass until the next renewal. To save work, the client looks ahead only twice.
    fn idle(&mut self, client: &mut Leases) {
        for _ in 0..2 {
            self.advance(Duration::from_millis(2_800));
            for grant in client.grants_ahead(self.now()) {
                self.grant(client, grant);
            }
        }
    }

    /// Grants or renews a lock. Returns the number of round trips.
    fn hold(&mut self, client: &mut Leases, lock: &[u8], keep_for: Duration) -> usize {
        let (now, mut round_trips) = (self.now(), 1);
        if let Err(grant) = client.timer(now, LEASE) {
            self.grant(client, grant);
            round_trips += 1;
        }
        let timer = client.timer(now, LEASE).unwrap().id;
        client.forget_old(now.tick);
        let current = self.locks.get(lock).map_or(0, |it| it.record);
        let mut needs = Needs {
            lock,
            mark: Some(LEASE),
            record: Some(keep_for),
            record_lease: client.held.contains_key(lock).then_some(current),
        };
        let chosen = loop {
            match client.choose(now, needs) {
                Ok(chosen) if needs.record_lease.unwrap_or(0) == current => break chosen,
                // A wrong guess leads to a conflict, which also tells the record.
                Ok(_) | Err(Missing::Record) => needs.record_lease = Some(current),
                Err(Missing::Lease(grant)) => self.grant(client, grant),
                Err(Missing::TimeLeft) => {
                    let (kind, seconds) = (Kind::Found, self.left(current).as_secs());
                    client.add(now, current, Grant { kind, seconds });
                }
            }
            round_trips += 1;
        };
        self.locks.insert(lock.to_vec(), chosen);
        for (id, key) in client.missing_keys() {
            self.leases.get_mut(&id).unwrap().1 = Some(key);
            client.handle_key_written(id, key);
        }
        client.handle_held(now.tick, lock, LEASE);
        assert!(self.leases[&timer].1 == Some(OwnKey::Timer));
        assert!(self.left(chosen.record) >= keep_for);
        assert!(self.left(chosen.record) >= self.left(chosen.mark));
        for left in [self.left(timer), self.left(chosen.mark)] {
            assert!(left >= LEASE);
            assert!(left < LEASE + 8 * SECOND);
        }
        round_trips
    }
}

#[test]
fn leader_has_few_leases_for_a_week_and_renews_in_one_round_trip() {
    let (mut etcd, mut client) = (Model::default(), Leases::default());
    etcd.hold(&mut client, b"leader", DAY);
    while etcd.time < WEEK {
        etcd.idle(&mut client);
        let keep_for = DAY.saturating_sub(etcd.time).max(LEASE);
        assert_eq!(etcd.hold(&mut client, b"leader", keep_for), 1);
        assert!(client.known.len() <= 4);
    }
    assert!(etcd.most_leases <= 8, "{}", etcd.most_leases);
}

#[test]
fn fenced_process_in_each_minute_of_a_week_leaves_few_leases() {
    let mut etcd = Model::default();
    while etcd.time < WEEK {
        etcd.hold(&mut Leases::default(), b"job", DAY);
        etcd.advance(60 * SECOND);
    }
    assert!(etcd.most_leases <= 8, "{}", etcd.most_leases);
}

#[test]
fn new_name_in_each_minute_of_a_week_needs_only_the_leases_of_29_hours() {
    let (mut etcd, mut client) = (Model::default(), Leases::default());
    while etcd.time < WEEK {
        let lock = etcd.time.as_secs().to_be_bytes();
        etcd.hold(&mut client, &lock, DAY);
        client.handle_freed(&lock, etcd.locks.remove(&lock[..]).unwrap().record);
        etcd.advance(60 * SECOND);
    }
    assert!(etcd.most_leases <= 29 * 60 / MAX_LOCKS_PER_LEASE + 2);
    assert!(client.known.len() <= etcd.most_leases);
}

#[test]
fn many_locks_are_spread_over_leases_and_renewed_in_one_round_trip() {
    let (mut etcd, mut client) = (Model::default(), Leases::default());
    for round in 0..20 {
        for lock in 0..600_u32 {
            let keep_for = [LEASE, DAY - etcd.time][lock as usize % 2];
            let round_trips = etcd.hold(&mut client, &lock.to_be_bytes(), keep_for);
            assert!(round == 0 || round_trips == 1);
        }
        for id in etcd.leases.keys() {
            let locks = (etcd.locks.values()).filter(|it| it.mark == *id || it.record == *id);
            assert!(locks.count() <= MAX_LOCKS_PER_LEASE);
        }
        etcd.idle(&mut client);
    }
    assert!(etcd.most_leases <= 80, "{}", etcd.most_leases);
}

#[test]
fn released_locks_need_no_further_leases() {
    let (mut etcd, mut client) = (Model::default(), Leases::default());
    for lock in (0..1_000_u32).map(u32::to_be_bytes) {
        etcd.hold(&mut client, &lock, LEASE);
        client.handle_freed(&lock, 0);
    }
    etcd.idle(&mut client);
    assert_eq!(etcd.grants, 1);
}

#[test]
fn waiter_uses_one_timer_for_many_renewals_of_its_place() {
    let (mut etcd, mut client) = (Model::default(), Leases::default());
    while etcd.time < 600 * SECOND {
        match client.waiter_timer(etcd.now(), 5 * SECOND) {
            Ok(timer) => assert!(etcd.left(timer.id) >= 5 * SECOND),
            Err(grant) => etcd.grant(&mut client, grant),
        }
        etcd.advance(SECOND);
    }
    assert_eq!(etcd.grants, 20);
}

#[test]
fn record_leaves_a_lease_that_ends_before_its_mark() {
    let (mut etcd, mut client) = (Model::default(), Leases::default());
    etcd.hold(&mut client, b"job", 2 * LEASE);
    etcd.advance(etcd.left(etcd.locks[&b"job"[..]].record) - LEASE - 4 * SECOND);
    etcd.hold(&mut client, b"job", LEASE);
}

#[test]
fn timer_of_a_turn_outlasts_a_conflict_only_on_a_slow_server() {
    let (mut etcd, mut client) = (Model::default(), Leases::default());
    let turn = 5 * SECOND;
    client.grant_time = SECOND;
    let grant = client.timer(etcd.now(), turn).err().unwrap();
    etcd.grant(&mut client, grant);
    client.grant_time = Duration::ZERO;
    for _ in 0..3 {
        client.forget_old(etcd.now().tick);
        assert!(etcd.left(client.timer(etcd.now(), turn).unwrap().id) >= turn);
        etcd.advance(SECOND);
    }
    assert_eq!(client.timer(etcd.now(), turn).err().unwrap().seconds, 6);
}
