-- Written by the command of 67530cce. Its leases and results were then extended by 100 years.
-- held: tn1:f:1798767340292:old@host:28555.b107b58aa323e96018c754e4c4a3619e.1 1798767340633537
create table if not exists tenure_locks (
  name varbinary(1400) not null, slot int not null default 0, token varbinary(400) not null default '',
  until_us bigint not null default 0, fence bigint not null default 0,
  note varbinary(800) not null default '', note_until_us bigint not null default 0,
  primary key (name)) engine=innodb;
create table if not exists tenure_queue (
  name varbinary(1400) not null, token varbinary(400) not null,
  came_us bigint not null, alive_us bigint not null, lease_us bigint not null, most int unsigned not null default 1,
  primary key (name, token)) engine=innodb;
set @upgrade = (select if(count(*), 'do 0', 'alter table tenure_queue add column most int unsigned not null default 1')
  from information_schema.columns where table_schema = database() and table_name = 'tenure_queue' and column_name = 'most');
prepare tenure_upgrade from @upgrade;
execute tenure_upgrade;
deallocate prepare tenure_upgrade;
create table if not exists tenure_holders (
  name varbinary(1400) not null, token varbinary(400) not null,
  until_us bigint not null, most int unsigned not null,
  primary key (name, token), key (name, until_us)) engine=innodb;
create table if not exists tenure_transactions (slot smallint unsigned not null, primary key (slot)) engine=innodb;
insert ignore into tenure_transactions
  with recursive n as (select 0 i union all select i + 1 from n where i < 127) select a.i * 128 + b.i from n a join n b
  left join tenure_transactions t on t.slot = a.i * 128 + b.i where t.slot is null;
insert into tenure_locks values ('lock:cooling', 0, 'tn1:c:1798767340663:old@host:28710.a5c5e684079d5e0d1d1cd345f33454ef.0', 4954530940678996, 0, '', 0);
insert into tenure_locks values ('lock:held', 0, 'tn1:f:1798767340292:old@host:28555.b107b58aa323e96018c754e4c4a3619e.1', 4954530940633537, 1798767340633537, '', 0);
insert into tenure_locks values ('lock:shared', 0, '*', 4954530940796349, 0, '', 0);
insert into tenure_holders values ('lock:shared', 'tn1:p:1798767340725:first@host:28741.a0efdeade3469fc75f6698a6c4fbb775.1', 4954530940745129, 3);
insert into tenure_holders values ('lock:shared', 'tn1:p:1798767340784:second@host:28762.9f442bc858781cca4210f0d118609098.1', 4954530940796349, 3);
