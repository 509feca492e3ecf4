-- Written by the command of 67530cce. Its leases and results were then extended by 100 years.
-- held: tn1:f:1798767339634:old@host:28439.cc49b8140b6d895c904dac4fd44b04f5.1 1798767339679000
create table if not exists tenure_locks (
  key bytea not null, slot int not null default 0, token bytea, until_us bigint not null default 0,
  fence bigint not null default 0, note bytea, note_until_us bigint not null default 0,
  primary key (key, slot)) with (fillfactor = 50);
create table if not exists tenure_holders (
  key bytea not null, token bytea not null, until_us bigint not null, most bigint not null,
  primary key (key, token));
create index if not exists tenure_holders_until on tenure_holders (key, until_us);
create table if not exists tenure_queue (
  key bytea not null, token bytea not null, came_us bigint not null, alive_us bigint not null, lease_us bigint not null,
  most bigint not null default 1, primary key (key, token));
do $$ begin
  if not exists (select from pg_attribute where attrelid = 'tenure_queue'::regclass and attname = 'most') then
    alter table tenure_queue add column most bigint not null default 1;
  end if;
end $$;
insert into tenure_locks values ('lock:held', 0, 'tn1:f:1798767339634:old@host:28439.cc49b8140b6d895c904dac4fd44b04f5.1', 4954530939679000, 1798767339679000, null, 0);
insert into tenure_locks values ('lock:cooling', 0, 'tn1:c:1798767339706:old@host:28449.3d9529ef284a965ddc821eef30c09642.0', 4954530939723745, 0, null, 0);
insert into tenure_locks values ('lock:shared', 0, '*', 4954530939825606, 0, null, 0);
insert into tenure_holders values ('lock:shared', 'tn1:p:1798767339759:first@host:28460.91652a1dc1f710dd9e1a022526641243.1', 4954530939778466, 3);
insert into tenure_holders values ('lock:shared', 'tn1:p:1798767339811:second@host:28470.d843294166174a94c515d79efb16bb11.1', 4954530939825606, 3);
