//! Words the sizes and times of progress messages. Two messages do not justify a dependency of the client.

/// Formats a size, for example as `512 B` or `1.5 MiB`.
pub(super) fn format_size(bytes: u64) -> String {
    match bytes.checked_ilog(1_024) {
        None | Some(0) => format!("{bytes} B"),
        Some(power) => {
            let unit = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power as usize - 1];
            format!("{:.1} {unit}", bytes as f64 / 1_024_u64.pow(power) as f64)
        }
    }
}

/// Formats a duration, for example as `2h 5s`.
pub(super) fn format_seconds(seconds: u64) -> String {
    debug_assert!(seconds > 0, "zero would be formatted as an empty string");
    let days = seconds / 86_400;
    let parts = [
        (days, if days == 1 { "day" } else { "days" }),
        (seconds / 3_600 % 24, "h"),
        (seconds / 60 % 60, "m"),
        (seconds % 60, "s"),
    ];
    let parts = parts.into_iter().filter(|(count, _)| *count > 0);
    let parts: Vec<String> = parts.map(|(count, unit)| format!("{count}{unit}")).collect();
    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_times_have_units() {
        let sizes = [0, 1_023, 1_024, 3 << 19, u64::MAX].map(format_size);
        assert_eq!(sizes, ["0 B", "1023 B", "1.0 KiB", "1.5 MiB", "16.0 EiB"]);
        let times = [59, 7_205, 86_460].map(format_seconds);
        assert_eq!(times, ["59s", "2h 5s", "1day 1m"]);
    }
}
