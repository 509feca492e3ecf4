-- Written by the command of 29930ec2. Its leases and results were then extended by 100 years.
-- held: tn1:f:1798767763402:old@host:24347.e3688c29a840246babce56c302211053.1 1798767763549346
pragma journal_mode = wal;
pragma application_id = 1953395249;
pragma user_version = 1;
CREATE TABLE tenure_locks (
  key blob primary key not null, value blob not null, until_ms integer not null) strict, without rowid;
CREATE TABLE tenure_holders (
  key blob not null, value blob not null, until_ms integer not null, most integer not null,
  primary key (key, value)) strict, without rowid;
CREATE INDEX tenure_holders_until on tenure_holders (key, until_ms);
CREATE TABLE tenure_fences (
  key blob primary key not null, fence integer not null) strict, without rowid;
CREATE TABLE tenure_forced (
  key blob primary key not null, note blob not null, until_ms integer not null) strict, without rowid;
CREATE TABLE tenure_queue (
  key blob not null, value blob not null, came_us integer not null, alive_ms integer not null,
  lease_ms integer not null, most integer not null default 1, primary key (key, value)) strict, without rowid;
CREATE TABLE tenure_clock (
  id integer primary key check (id = 1), boot text not null, ahead_us integer not null, noted_us integer not null,
  step_us integer not null, until_ms integer not null) strict;
CREATE TABLE tenure_results (key blob primary key not null, value blob not null, until_ms integer not null) strict;
CREATE INDEX tenure_results_until on tenure_results (until_ms);
insert into tenure_locks values (cast('lock:cooling' as blob), cast('tn1:c:1798767763602:old@host:24375.5dccf957aedc8667bc872085f33c5372.0' as blob), 4954531363608);
insert into tenure_locks values (cast('lock:held' as blob), cast('tn1:f:1798767763402:old@host:24347.e3688c29a840246babce56c302211053.1' as blob), 4954531363550);
insert into tenure_locks values (cast('lock:shared' as blob), cast('*' as blob), 4954531363742);
insert into tenure_holders values (cast('lock:shared' as blob), cast('tn1:p:1798767763699:first@host:24398.2ee7d965a45be783ba4e1326ab8988f0.1' as blob), 4954531363703, 3);
insert into tenure_holders values (cast('lock:shared' as blob), cast('tn1:p:1798767763740:second@host:24406.bc3007d24c2099c76fab7d2bb8fe3ecd.1' as blob), 4954531363742, 3);
insert into tenure_fences values (cast('lock:held' as blob), 1798767763549346);
insert into tenure_forced values (cast('lock:begun' as blob), cast('host:24431.tn1:p:1798767763854:old@host:24423.1391452091ff363731e9de506d76871c.1' as blob), 4954527823904);
insert into tenure_clock values (1, 'an earlier boot', 1798765677187841, 2086351900, 0, 0);
insert into tenure_results values (cast('lock:done' as blob), cast('tr1:d:1798767763794:4954531363794:0:old@host:24414' || char(10) as blob), 4954531363796);
insert into tenure_results values (cast('lock:begun' as blob), cast('tr1:s:1798767763856:4954531363856:0:old@host:24423' || char(10) as blob), 4954531363857);
