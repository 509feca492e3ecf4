//! The command that reads or changes a stored result, and its reply.

use alloc::vec::Vec;

use super::{CHANGE_RESULT, ScriptForm};
use crate::names::{Names, RESULT_SUFFIX};
use crate::queries::{QueryReply, ResultArgs};
use crate::resp::{Arg, Value};
use crate::time::micros;

pub(super) fn build_command(
    names: &Names,
    step: &ResultArgs,
    form: ScriptForm,
    mut on_command: impl FnMut(&[Arg<'_>]),
) {
    let result_key = names.helper_key_parts(&step.key, RESULT_SUFFIX);
    let result_key = Arg::Parts(&result_key);
    let Some(change) = &step.change else {
        return on_command(&["GET".into(), result_key]);
    };
    let token = Arg::Bytes(change.token.as_deref().unwrap_or_default());
    let mut args = Vec::from(CHANGE_RESULT.eval_command_prefix(form));
    args.extend([Arg::Int(2), Arg::Bytes(&step.key), result_key, token]);
    if let Some((value, keep)) = &change.value {
        args.extend([Arg::Bytes(value), Arg::Int(micros(*keep).div_ceil(1_000))]);
        args.extend(change.omits_ttl.then_some(Arg::Int(1)));
    }
    on_command(&args);
}

/// Returns `None` if the reply is an error or has an unexpected type.
pub(super) fn parse_reply(step: &ResultArgs, value: &Value<'_>) -> Option<QueryReply> {
    Some(match (&step.change, value) {
        (None, Value::Null) => QueryReply::StoredResult(None),
        (None, Value::Bulk(result)) => QueryReply::StoredResult(Some(result.into())),
        (Some(_), Value::Int(changed)) => QueryReply::ResultChanged(*changed == 1),
        _ => return None,
    })
}
