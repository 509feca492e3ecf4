-- Written by the command of 22098952. Its leases and results were then extended by 100 years.
-- held: tn1:f:1798767339276:old@host:28384.ff28cf11e9ed79a93c61d1f29f9579ff.1 1798767339299597
pragma journal_mode = wal;
pragma application_id = 1953395249;
pragma user_version = 1;
CREATE TABLE tenure_locks (
  key blob primary key not null, value blob not null, until_ms integer not null) strict, without rowid;
CREATE TABLE tenure_fences (
  key blob primary key not null, fence integer not null) strict, without rowid;
CREATE TABLE tenure_forced (
  key blob primary key not null, note blob not null, until_ms integer not null) strict, without rowid;
CREATE TABLE tenure_queue (
  key blob not null, value blob not null, came_us integer not null, alive_ms integer not null,
  lease_ms integer not null, primary key (key, value)) strict, without rowid;
CREATE TABLE tenure_clock (
  id integer primary key check (id = 1), boot text not null, ahead_us integer not null, noted_us integer not null,
  step_us integer not null, until_ms integer not null) strict;
insert into tenure_locks values (cast('lock:cooling' as blob), cast('tn1:c:1798767339325:old@host:28392.d87640543832ded8258568d8da296645.0' as blob), 4954530939333);
insert into tenure_locks values (cast('lock:held' as blob), cast('tn1:f:1798767339276:old@host:28384.ff28cf11e9ed79a93c61d1f29f9579ff.1' as blob), 4954530939299);
insert into tenure_fences values (cast('lock:held' as blob), 1798767339299597);
insert into tenure_clock values (1, 'an earlier boot', 1798765677187848, 1662111089, 0, 0);
