-- Written by the command of d5eadb03. Its leases and results were then extended by 100 years.
-- held: tn1:f:1799412009071:old@host:15056.fad5f9870c5c3515f609aed87c1d4811.1 1799412009103889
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
insert into tenure_locks values (cast('lock:cooling' as blob), cast('tn1:c:1799412009147:old@host:15068.9a7439d8057e2f8fbe10ceb88a8ddd35.0' as blob), 4955175609150);
insert into tenure_locks values (cast('lock:held' as blob), cast('tn1:f:1799412009071:old@host:15056.fad5f9870c5c3515f609aed87c1d4811.1' as blob), 4955175609104);
insert into tenure_locks values (cast('lock:shared' as blob), cast('*' as blob), 4955175609244);
insert into tenure_holders values (cast('lock:shared' as blob), cast('tn1:p:1799412009191:first@host:15076.c964c657fe0f48c1314a0839f97c6816.1' as blob), 4955175609194, 3);
insert into tenure_holders values (cast('lock:shared' as blob), cast('tn1:p:1799412009239:second@host:15084.d7cb38a8388bc8f45da113dfb9bed36c.1' as blob), 4955175609244, 3);
insert into tenure_fences values (cast('lock:held' as blob), 1799412009103889);
insert into tenure_forced values (cast('lock:begun' as blob), cast('host:15109.tn1:p:1799412009343:old@host:15101.69d0231d8e2ce65677461ea2d390ec20.1' as blob), 4955172069384);
insert into tenure_clock values (1, 'an earlier boot', 1799409376162977, 2632937089, 0, 0);
insert into tenure_results values (cast('lock:done' as blob), cast('tr1:d:1799412009310:4955175609310:0:old@host:15092' || char(10) as blob), 4955175609312);
insert into tenure_results values (cast('lock:begun' as blob), cast('tr1:s:1799412009347:4955175609347:0:old@host:15101' || char(10) as blob), 4955175609348);
insert into tenure_results values (cast('lock:tenure-jobs:11' as blob), cast('ti1' || char(10) || '4988522409419:6:report' || char(10) as blob), 4988522409420);
insert into tenure_results values (cast('lock:report' as blob), cast('tr1:d:1799412009508:4986708009508:1792972800000:old@host:15122' || char(10) as blob), 4986708009510);
insert into tenure_results values (cast('lock:report:tenure-history' as blob), cast('tj1' || char(10) || 'd:1283774738:2:1799412009475:1792972800000:1799412009491:1799412009511:0:old@host:15122' || char(10) || 'f:2950285227:1:1799412009416:1792972800000:1799412009420:1799412009429:3:old@host:15112' || char(10) as blob), 4987958400002);
