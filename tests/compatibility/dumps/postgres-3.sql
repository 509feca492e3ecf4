-- Written by the command of 29930ec2. Its leases and results were then extended by 100 years.
-- held: tn1:f:1798767764141:old@host:24438.fbce9ee2d471db855aa4cdea5ccd0034.1 1798767764270662
create table if not exists tenure_locks (
  key bytea not null, slot int not null default 0, token bytea, until_us bigint not null default 0,
  fence bigint not null default 0, note bytea, note_until_us bigint not null default 0,
  primary key (key, slot)) with (fillfactor = 50);
create table if not exists tenure_holders (
  key bytea not null, token bytea not null, until_us bigint not null, most bigint not null,
  primary key (key, token));
create index if not exists tenure_holders_until on tenure_holders (key, until_us);
create index if not exists tenure_holders_most on tenure_holders (key, most) where most < 4294967295;
create table if not exists tenure_queue (
  key bytea not null, token bytea not null, came_us bigint not null, alive_us bigint not null, lease_us bigint not null,
  most bigint not null default 1, primary key (key, token));
do $$ begin
  if not exists (select from pg_attribute where attrelid = 'tenure_queue'::regclass and attname = 'most') then
    alter table tenure_queue add column most bigint not null default 1;
  end if;
end $$;
create table if not exists tenure_results (key bytea not null, value bytea not null, until_us bigint not null, primary key (key));
create index if not exists tenure_results_until on tenure_results (until_us);
do $$ declare t text; begin
  if exists (select from pg_settings where name = 'default_toast_compression' and 'lz4' = any (enumvals)) then
    for t in select attrelid::regclass::text from pg_attribute where attname = 'key' and attcompression <> 'l'
        and attrelid = any ('{tenure_locks, tenure_holders, tenure_queue, tenure_results}'::regclass[]) loop
      execute 'alter table ' || t || ' alter key set compression lz4';
    end loop;
  end if;
exception when insufficient_privilege then null;
end $$;
insert into tenure_locks values ('lock:held', 0, 'tn1:f:1798767764141:old@host:24438.fbce9ee2d471db855aa4cdea5ccd0034.1', 4954531364270662, 1798767764270662, null, 0);
insert into tenure_locks values ('lock:cooling', 0, 'tn1:c:1798767764336:old@host:24450.29a39638347b54b24b0db8d5e8d49b2d.0', 4954531364380555, 0, null, 0);
insert into tenure_locks values ('lock:shared', 0, '*', 4954531364631984, 0, null, 0);
insert into tenure_locks values ('lock:done', 0, null, 0, 0, null, 0);
insert into tenure_locks values ('lock:begun', 0, null, 0, 0, 'host:24507.tn1:p:1798767764901:old@host:24497.02b3579e4615d26d87b459262bf84d5e.1', 1798767825028141);
insert into tenure_holders values ('lock:shared', 'tn1:p:1798767764466:first@host:24464.8594fcc4ae111fb6d473220462f5c71c.1', 4954531364493000, 3);
insert into tenure_holders values ('lock:shared', 'tn1:p:1798767764587:second@host:24475.ecf51fda13c20e86eab0c51ae3c55fb3.1', 4954531364631984, 3);
insert into tenure_results values ('lock:done', E'tr1:d:1798767764813:4954531364813:0:old@host:24485\n', 4954531364816305);
insert into tenure_results values ('lock:begun', E'tr1:s:1798767764929:4954531364929:0:old@host:24497\n', 4954531364930210);
