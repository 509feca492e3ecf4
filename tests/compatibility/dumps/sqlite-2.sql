-- Written by the command of 67530cce. Its leases and results were then extended by 100 years.
-- held: tn1:f:1798767339381:old@host:28402.9e1c2181a88f5eea72ae71dde04f37b4.1 1798767339420365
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
insert into tenure_locks values (cast('lock:cooling' as blob), cast('tn1:c:1798767339448:old@host:28410.0317b10366001f28ad2c4fcf6688c57b.0' as blob), 4954530939453);
insert into tenure_locks values (cast('lock:held' as blob), cast('tn1:f:1798767339381:old@host:28402.9e1c2181a88f5eea72ae71dde04f37b4.1' as blob), 4954530939421);
insert into tenure_locks values (cast('lock:shared' as blob), cast('*' as blob), 4954530939521);
insert into tenure_holders values (cast('lock:shared' as blob), cast('tn1:p:1798767339479:first@host:28419.08d105c5784b099e3d718efedee0e35a.1' as blob), 4954530939480, 3);
insert into tenure_holders values (cast('lock:shared' as blob), cast('tn1:p:1798767339519:second@host:28427.085f25260f7bc3c849150e9e7a458699.1' as blob), 4954530939521, 3);
insert into tenure_fences values (cast('lock:held' as blob), 1798767339420365);
insert into tenure_clock values (1, 'an earlier boot', 1798765677187839, 1662220727, 0, 0);
