-- Written by the command of 29930ec2. Its leases and results were then extended by 100 years.
-- held: tn1:f:1798767765740:old@host:24545.0892d0ebb3a2a28c94a61f976bfdf093.1 1798767766271941
create table if not exists tenure_locks (
  name varbinary(1400) not null, slot int not null default 0, token varbinary(400) not null default '',
  until_us bigint not null default 0, fence bigint not null default 0,
  note varbinary(800) not null default '', note_until_us bigint not null default 0,
  primary key (name)) engine=innodb row_format=dynamic;
create table if not exists tenure_queue (
  name varbinary(1400) not null, token varbinary(400) not null,
  came_us bigint not null, alive_us bigint not null, lease_us bigint not null, most int unsigned not null default 1,
  primary key (name, token)) engine=innodb row_format=dynamic;
set @upgrade = (select if(count(*), 'do 0', 'alter table tenure_queue add column most int unsigned not null default 1')
  from information_schema.columns where table_schema = database() and table_name = 'tenure_queue' and column_name = 'most');
prepare tenure_upgrade from @upgrade;
execute tenure_upgrade;
deallocate prepare tenure_upgrade;
create table if not exists tenure_holders (
  name varbinary(1400) not null, token varbinary(400) not null,
  until_us bigint not null, most int unsigned not null,
  primary key (name, token), key (name, until_us)) engine=innodb row_format=dynamic;
create table if not exists tenure_results (
  name varbinary(1400) not null, value mediumblob not null, until_us bigint not null,
  primary key (name), key (until_us)) engine=innodb row_format=dynamic;
create table if not exists tenure_transactions (slot smallint unsigned not null, primary key (slot)) engine=innodb;
insert ignore into tenure_transactions
  select s.slot from (select a.i + b.i * 4 + c.i * 16 + d.i * 64 + e.i * 256 + f.i * 1024 + g.i * 4096 as slot
    from (select 0 i union select 1 union select 2 union select 3) a
    join (select 0 i union select 1 union select 2 union select 3) b
    join (select 0 i union select 1 union select 2 union select 3) c
    join (select 0 i union select 1 union select 2 union select 3) d
    join (select 0 i union select 1 union select 2 union select 3) e
    join (select 0 i union select 1 union select 2 union select 3) f
    join (select 0 i union select 1 union select 2 union select 3) g) s
  left join tenure_transactions t on t.slot = s.slot where t.slot is null;
insert into tenure_locks values ('lock:begun', 0, '', 0, 0, 'host:24625.tn1:p:1798767766679:old@host:24616.1934c03cf799c9628feeedb82fcf7da1.1', 1798767826739124);
insert into tenure_locks values ('lock:cooling', 0, 'tn1:c:1798767766326:old@host:24579.9f4613b81417248ce28ec96d881372c7.0', 4954531366352670, 0, '', 0);
insert into tenure_locks values ('lock:done', 0, '', 0, 0, '', 0);
insert into tenure_locks values ('lock:held', 0, 'tn1:f:1798767765740:old@host:24545.0892d0ebb3a2a28c94a61f976bfdf093.1', 4954531366271941, 1798767766271941, '', 0);
insert into tenure_locks values ('lock:shared', 0, '*', 4954531366508246, 0, '', 0);
insert into tenure_holders values ('lock:shared', 'tn1:p:1798767766416:first@host:24588.ad48eb9a7c1987483ae2acf5f9992344.1', 4954531366432617, 3);
insert into tenure_holders values ('lock:shared', 'tn1:p:1798767766486:second@host:24597.0bee6ca5ce7182fee04c9728a733789c.1', 4954531366508246, 3);
insert into tenure_results values ('lock:begun', 'tr1:s:1798767766682:4954531366682:0:old@host:24616\n', 4954531366682952);
insert into tenure_results values ('lock:done', 'tr1:d:1798767766624:4954531366624:0:old@host:24606\n', 4954531366625937);
