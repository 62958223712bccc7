//! Formats, units and zones of times.

use super::*;

#[test]
fn unambiguous_times_are_detected() {
    for (columns, values) in [
        ("time", "2023-06-14T09:30:00+02:00"),
        ("time", "2023-06-14 07:30:00 UTC"),
        ("time", "2023-06-14 09:30:00 +0200"),
        ("when", "6/14/2023 7:30 AM"),
        ("time", "14-Jun-2023 07:30:00.000"),
        ("Date (D/M/Y),Time [UTC]", "14/06/2023,07.30.00"),
        ("day,clock", "2023/06/14,07:30"),
        ("year,month,day,hour,minute", "2023,6,14,7,30"),
    ] {
        let lines = read(format!("{columns},v\n{values},1\n"), &[]);
        assert_eq!(lines, ["f 2023-06-14T07:30:00Z v=1"], "{values}");
    }
    assert_lines(&read("time,v\n2023-06-14 24:00,1\n", &[]), &["2023-06-15T00:00:00Z"]);
}

#[test]
fn ambiguous_times_are_asked_for() {
    assert_asks("time,v\n01/02/2023 10:00,1\n", "--time-format '%m/%d/%Y %H:%M'");
    assert_asks("time,v\n13/02/2023,1\n02/14/2023,1\n", "ambiguous");
    assert_asks("time,v\n20230501,1\n", "--time-format '%Y%m%d'");
    assert_asks("time,v\n1686727800,1\n", "--time-unit s");
    assert_asks(
        "row,family,qualifier,timestamp,value\nr,m,q,1686727800000,1\n",
        "--time-unit ms",
    );
    assert_asks("tank level=1 1686727800\n", "--time-unit s");
    assert_asks("start,end,v\n2023-06-14,2023-06-15,1\n", "--time-column start");
}

#[test]
fn several_candidates_for_the_time_need_a_choice() {
    for (columns, values, suggested) in [
        ("ts,date", "1772366400000,2026-03-01", "ts"),
        ("date,ts", "20260301,5", "ts"),
        ("date,millis", "2026-03-01,1772366400000", "millis"),
        ("date,time", "2026-03-01,2026-03-01T12:00:00Z", "time"),
        ("date,start", "2026-03-01,12:00:00", "date,start"),
        ("day,event_ts", "2026-03-01,1772366400", "event_ts"),
        ("year,month,day,epoch", "2026,3,1,1772366400", "epoch"),
        ("timestamp,datetime", "2026-03-01 12:00,2026-03-01 13:00", "timestamp"),
        ("time,received_at", "2026-03-01 12:00,2026-03-01 13:00", "time"),
        ("time,ts", "0.25,1772366400", "ts"),
    ] {
        let text = format!("{columns},v\n{values},1\n");
        assert_asks(&text, "the time is ambiguous");
        assert_asks(&text, &format!("--time-column {suggested}"));
    }
    let influx = "#datatype measurement,dateTime:RFC3339,dateTime:RFC3339\nm,a,b\nt,2026-03-01,2026-03-02\n";
    assert_asks(influx, "--time-column a");
    assert_lines(&read(influx, &["--time-column", "b"]), &["2026-03-02T00:00:00Z a="]);
}

#[test]
fn other_columns_do_not_make_the_time_ambiguous() {
    for (text, time) in [
        ("timestamp,time\n2026-03-01 12:00,0.25\n", "T12:00:00Z"),
        ("date,time,hr\n2026-03-01,12:00,72\n", "T12:00:00Z"),
        ("date,bytes\n2026-03-01,1234567890\n", "T00:00:00Z"),
        ("date,hour,minute,second,v\n2026-03-01,12,30,15,1\n", "T12:30:15Z"),
        (
            "row,timestamp,m:seen\nr,2026-03-01T12:00:00Z,1772366400\n",
            "T12:00:00Z",
        ),
    ] {
        assert_lines(&read(text, &[]), &[time]);
    }
}

#[test]
fn flags_give_formats_and_units() {
    let cases: [(&str, &[&str]); 4] = [
        ("1686702600.25", &["--time-unit", "s"]),
        ("1686702600250000999", &["--time-unit", "ns"]),
        ("2023 165 00:30:00.25", &["--time-format", "%Y %j %T%.f"]),
        ("2023-06-13 19:30:00.25", &["--timezone", "-05:00"]),
    ];
    for (time, flags) in cases {
        assert_lines(
            &read(format!("time,v\n{time},1\n"), flags),
            &["2023-06-14T00:30:00.25Z"],
        );
    }
    assert_lines(&read("time,v\n1969-12-31,1\n", &[]), &["before 1970"]);
}

#[test]
fn the_detected_format_is_checked_after_the_sample() {
    let text = format!(
        "time,v\n{}06/15/2023,1\n1686727800,1\n",
        "14/06/2023,1\n".repeat(11_000)
    );
    assert_lines(
        &read(text, &[])[11_000..],
        &["line 11002: \"06/15/2023\" is not", "bare number"],
    );
}

#[test]
fn an_implausible_unit_is_refused_unless_forced() {
    for (text, unit, instead) in [
        ("time,v\n1714557600,1\n", "ms", "--time-unit s"),
        ("time,v\n1714557600000,1\n", "s", "--time-unit ms"),
        ("time,v\n20230501,1\n", "s", "--time-format"),
        ("m v=1 1714557600\n", "ms", "--time-unit s"),
    ] {
        let error = format!("{:?}", open(text.as_bytes(), &["--time-unit", unit]).err());
        assert!(error.contains(instead), "{error}");
        assert!(open(text.as_bytes(), &["--time-unit", unit, "--force-time-unit"]).is_ok());
    }
    let forced = read("time,v\n5,1\n", &["--time-unit", "s", "--force-time-unit"]);
    assert_lines(&forced, &["1970-01-01T00:00:05Z"]);
}

#[test]
fn every_format_rejects_an_unset_clock() {
    for text in [
        "time,v\n1970-01-01T00:00:12Z,1\n",
        "row,timestamp,m:site,v\nr,1970-01-01T00:00:12Z,,1\n",
        "{\"time\":\"1970-01-01T00:00:12Z\",\"v\":1}\n",
        "name,tags,time,v\nm,,1970-01-01T00:00:12Z,1\n",
    ] {
        assert_lines(&read(text, &[]), &["the time is in 1970"]);
        assert_lines(&read(text, &["--force-time-unit"]), &["T00:00:12Z v=1"]);
    }
    assert_lines(&read("row,timestamp,m:v\nr,1970-01-01T00:00:12Z,1\n", &[]), &["v=1"]);
}

#[test]
fn a_date_keeps_its_time_of_day() {
    for (columns, values) in [
        ("Reading Date,Reading Time", "2026-03-14,06:00"),
        ("Reading Time,Reading Date", "06:00,2026-03-14"),
        ("Date,Heure", "14/03/2026,06:00:00"),
        ("Date,Time UTC", "2026-03-14,06:00"),
        ("Time,Day", "6:00 AM,3/14/2026"),
    ] {
        let lines = read(format!("{columns},v\n{values},1\n"), &[]);
        assert_eq!(lines, ["f 2026-03-14T06:00:00Z v=1"], "{columns}");
    }
    for text in [
        "Start Date,Start Time,End Date,End Time,v\n2026-03-14,06:00,2026-03-15,07:00,1\n",
        "Start Time,Start Date,End Time,End Date,v\n06:00,2026-03-14,07:00,2026-03-15,1\n",
    ] {
        assert_asks(text, "--time-column 'Start Date,Start Time'");
        assert_asks(text, "End Date,End Time");
    }
}

#[test]
fn serial_dates_of_spreadsheets_are_local_times() {
    let flags = ["--time-format", "spreadsheet", "--timezone", "+01:00"];
    for (columns, values, expected) in [
        ("time", "46095.25", "T05:00:00Z"),
        ("time", "46095,33333", "T07:00:00Z"),
        ("time", "46095.3333333333", "T07:00:00Z"),
        ("time", "46095.250002894", "T05:00:00.25Z"),
        ("Date;Time", "46095;0.25", "T05:00:00Z"),
        ("Date;Time", "46095;06:00", "T05:00:00Z"),
    ] {
        let text = format!("{columns};v\n{values};1\n");
        assert_asks(&text, "--time-format spreadsheet");
        assert_eq!(read(&text, &flags), [format!("f 2026-03-14{expected} v=1")], "{values}");
    }
}

#[test]
fn an_offset_in_the_header_is_not_ignored() {
    assert_asks("\"Date Time, GMT-05:00\",v\n2026-03-14 06:00,1\n", "-05:00");
    assert_asks("time (UTC+1),v\n2026-03-14 06:00,1\n", "+01:00");
    assert_lines(
        &read("time (UTC+1),v\n2026-03-14T06:00+01:00,1\n", &[]),
        &["T05:00:00Z"],
    );
}

#[test]
fn a_zone_that_the_file_states_is_not_read_as_utc() {
    for (text, expected) in [
        (
            "Time (Europe/Berlin),v\n2023-06-14 07:00,1\n",
            "--timezone Europe/Berlin",
        ),
        ("Time (EST),v\n2023-06-14 07:00,1\n", "in EST"),
        ("# Timezone: UTC+02:00\nTime,v\n2023-06-14 07:00,1\n", "+02:00"),
        ("Date,Time,TZ\n2023-06-14,07:00,CEST\n", "gives the times a zone"),
    ] {
        assert_asks(text, expected);
        assert_lines(&read(text, &["--timezone", "Europe/Berlin"]), &["T05:00:00Z"]);
    }
}

#[test]
fn no_part_of_a_time_is_taken_for_a_reading() {
    for (columns, values) in [
        ("Date,Time,AM/PM", "06/14/2023,01:15:00,PM"),
        ("time,half", "2023-06-14 1:15,pm"),
        ("time,utc_offset", "2023-06-14 15:15,+02:00"),
        ("Date,Time", "2023-06-14 00:00:00,13:15:00"),
    ] {
        let lines = read(format!("{columns},v\n{values},1\n"), &[]);
        assert_eq!(lines, ["f 2023-06-14T13:15:00Z v=1"], "{columns}");
    }
    assert_asks(
        "Date,Time,Millisecond,v\n2023-06-14,07:00:00,100,1\n",
        "fraction of a second",
    );
    let part_of_day = "Date,Time,v\n2023-06-14,0.25,1\n";
    assert_asks(part_of_day, "--time-format spreadsheet");
    assert_lines(
        &read(part_of_day, &["--time-format", "spreadsheet"]),
        &["2023-06-14T06:00:00Z"],
    );
}
