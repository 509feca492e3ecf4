//! `tenure schedule --dry-run`: prints the next times, and touches no store.

use std::time::{SystemTime, UNIX_EPOCH};

use tenure_client::internal::Span;

use super::args::ScheduleArgs;
use super::{names, once, schedule};
use crate::exit::{self, ExitError};
use crate::print::print;

const COUNT: usize = 5;

pub(crate) fn print_times(args: &ScheduleArgs) -> Result<u8, ExitError> {
    names::check(&args.run)?;
    let period = once::period(&args.run)?.expect("the parser requires --once-per");
    schedule::timetable(args, period.clone())?;

    let mut time = SystemTime::now();
    for _ in 0..COUNT {
        let seconds = time
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        let span = Span::around(&period, seconds.cast_signed())?;
        print(&format!("{} ({})\n", span.end_text(), span.zone_name()))?;
        time = period.around(time)?.end;
    }
    Ok(exit::SUCCESS)
}
