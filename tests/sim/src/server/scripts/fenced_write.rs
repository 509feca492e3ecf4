//! The script of a fenced write, and the command that reads its data.

use tenure_core::FencedWrite;

use crate::server::keys::{KeyValue, Keys, ServerReply, number};

pub(super) fn script() -> &'static str {
    FencedWrite::new("", b"a", 0, b"", b"")
        .expect("the name is valid")
        .text
}

impl Keys {
    pub(super) fn fenced_write(
        &mut self,
        [lock, counter, data]: [&Vec<u8>; 3],
        fence: &[u8],
        value: &[u8],
        position: Option<&Vec<u8>>,
    ) -> Result<ServerReply, ServerReply> {
        self.track_read(lock);
        if !self
            .text(lock)?
            .is_some_and(|holder| holder.starts_with(b"tn1:f:"))
        {
            return Ok(ServerReply::Int(0));
        }
        self.track_read(counter);
        if self.text(counter)?.is_none_or(|last| last != fence) {
            return Ok(ServerReply::Int(0));
        }
        match self.hash_field(data, b"fence") {
            ServerReply::Bulk(seen) if number(&seen) > number(fence) => {
                return Ok(ServerReply::Int(-1));
            }
            error @ ServerReply::Error(_) => return Err(error),
            _ => {}
        }
        let mut order = match self.stored(data) {
            Some(KeyValue::Fenced { order, .. }) => order.clone(),
            _ => None,
        };
        if let Some(position) = position {
            let start = [fence, b":"].concat();
            let last = order.as_ref().and_then(|it| it.strip_prefix(&*start));
            if last.is_some_and(|last| number(last) > number(position)) {
                // The script writes `order` again.
                self.changes += 1;
                return Ok(ServerReply::Int(1));
            }
            order = Some([&start[..], position].concat());
        }
        let (fence, value) = (fence.to_vec(), value.to_vec());
        let written = KeyValue::Fenced {
            fence,
            value,
            order,
        };
        self.put(data, written, self.expires(data));
        Ok(ServerReply::Int(1))
    }

    /// `HGET key field`
    pub(crate) fn hash_field(&mut self, key: &[u8], field: &[u8]) -> ServerReply {
        self.track_read(key);
        match (self.stored(key), field) {
            (Some(KeyValue::Fenced { fence, .. }), b"fence") => ServerReply::Bulk(fence.clone()),
            (Some(KeyValue::Fenced { value, .. }), b"value") => ServerReply::Bulk(value.clone()),
            (Some(KeyValue::Fenced { .. }) | None, _) => ServerReply::Null,
            (Some(_), _) => Keys::wrong_type(),
        }
    }
}
