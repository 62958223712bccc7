//! Examples of messages.

use super::*;

const NO_CELL: &str = "1! the message yields no cell";

#[test]
fn the_message_takes_precedence_over_the_kafka_record() {
    let own = r#"{"row":"r","time":"1971-01-01T01:00:01+01:00","a":1.5,"n":9007199254740993,"s":"\u00e9","b":null}"#;
    check(
        Json,
        &[],
        own,
        &["1: r @31536001000000 m:a=1.5 m:n=9007199254740993 m:s=é"],
    );
    check(Json, &[], r#"{"a":1}"#, &["1: k @sent m:a=1.0"]);
    check(
        Json,
        &["--row", "{#key}/{id}"],
        r#"{"id":7,"a":1}"#,
        &["1: k/7 @sent m:a=1.0"],
    );
    let points = "t,z=1,b=2 a=1 1714557600000000999\nt n=2i";
    check(
        LineProtocol,
        &[],
        points,
        &["1: t,b=2,z=1 @1714557600000000 m:a=1.0", "2: t @sent m:n=2"],
    );
    check(
        LineProtocol,
        &["--row", "{#key}/{measurement}"],
        "t a=1",
        &["1: k/t @sent m:a=1.0"],
    );
}

#[test]
fn a_time_or_key_is_never_invented() {
    check(Json, &[], r#"{"time":"soon","a":1}"#, &["1! \"soon\" is not a time"]);
    check(
        Json,
        &[],
        r#"{"row":"","a":1}"#,
        &["1! the row key: the record has no value for {row|#key}"],
    );
    let mut json = mapper(Json, &[]);
    assert_eq!(map(&mut json, r#"{"a":1}"#, RECORD).len(), 1);
    assert!(map(&mut json, r#"{"a":1}"#, Envelope::default())[0].contains("if messages have no key"));
    let envelope = Envelope {
        time_micros: None,
        ..RECORD
    };
    assert!(map(&mut json, r#"{"a":1}"#, envelope)[0].starts_with("1! the record has no time"));
    assert_eq!(
        map(&mut mapper(LineProtocol, &[]), "t a=1", envelope),
        ["1! the point has no timestamp"]
    );
}

#[test]
fn ambiguous_times_are_rejected() {
    check(
        Json,
        &[],
        r#"{"ts":1714557600,"a":1}"#,
        &["1! the time 1714557600 is a bare number"],
    );
    check(
        LineProtocol,
        &[],
        "t a=1 1714557600",
        &["1! the time 1714557600 is a bare number"],
    );
    let date = r#"{"time":"02/01/1971","a":1}"#;
    check(Json, &[], date, &["1! \"02/01/1971\" is not a time"]);
    check(
        Json,
        &["--time-format", "%d/%m/%Y"],
        date,
        &["1: k @31622400000000 m:a=1.0"],
    );
    let night = "{\"time\":\"2023-10-29 01:30\",\"a\":1}\n{\"time\":\"2023-10-29 02:30\",\"a\":1}";
    let expected = ["1: k @1698535800000000 m:a=1.0", "2! 2023-10-29T02:30:00 occurs twice"];
    check(Json, &["--timezone", "Europe/Berlin"], night, &expected);
}

#[test]
fn the_unit_of_every_time_is_checked() {
    let (points, first) = (
        "t a=1 1714557600000\nt a=2 1714557600",
        "1: t @1714557600000000 m:a=1.0",
    );
    check(
        LineProtocol,
        &["--time-unit", "ms"],
        points,
        &[first, "2! in the given unit"],
    );
    let forced = ["--time-unit", "ms", "--force-time-unit"];
    check(LineProtocol, &forced, points, &[first, "2: t @1714557600000 m:a=2.0"]);
}

#[test]
fn a_rejected_reading_does_not_affect_the_others() {
    let expected = ["1: k @sent m:b=2.0", "1! column \"a\": TYPE_MISMATCH"];
    check(Json, &[], r#"{"a":"warm","b":2,"n":1.5}"#, &expected);
    check(Json, &["--columns", "b,c"], r#"{"a":"warm","b":2}"#, &expected[..1]);
    check(Json, &["--missing", "-999"], r#"{"a":-999.0,"b":null}"#, &[]);
    check(Json, &[], r#"{"b":null}"#, &[NO_CELL]);
    check(LineProtocol, &[], "t a=1e999", &["1! column \"a\": TYPE_MISMATCH"]);
    check(
        LineProtocol,
        &[],
        "t n=18446744073709551615u",
        &["1! column \"n\": TYPE_MISMATCH"],
    );
    check(
        LineProtocol,
        &[],
        format!("{} a=1", "t".repeat(4_097)),
        &["1! the row key has 4097 bytes"],
    );
}

#[test]
fn json_is_an_object_an_array_or_lines() {
    let (a, b) = ("2: k @sent m:a=1.0", "4: k @sent m:b=2.0");
    check(Json, &[], "\u{feff}\n{\r\n  \"a\" : 1\r\n}\r\n", &[a]);
    check(
        Json,
        &[],
        "[\n{\"a\":1},\n[7] ,\n{\"b\":2}]",
        &[a, "3! the record is not a JSON object", b],
    );
    let lines = b"{\"a\":\n{\"a\":1}\n{\"s\":\"\xff\"}\n{\"b\":2}\n";
    check(
        Json,
        &[],
        lines,
        &["1! the line is not a JSON object", a, "3! the text is not UTF-8", b],
    );
    for empty in ["", " \n"] {
        check(Json, &[], empty, &[NO_CELL]);
    }
    for malformed in [
        "{\"a\":1,}",
        "{\"a\":1}x",
        "{\"a\":01}",
        "{\"s\":\"\t\"}",
        "[{\"a\":1},",
        "{\n\"x\":\n{\"a\":1}\n",
    ] {
        check(Json, &[], malformed, &["1! the "]);
    }
}

#[test]
fn exported_json_is_recognized_in_each_object() {
    let long = r#"{"row":"r\\x00","family":"m","qualifier":"a","timestamp":"1970-01-01T00:00:01Z","value":1.5}"#;
    let wide = r#"{"row":"r\\x00","timestamp":"1970-01-01T00:00:01Z","m:a":1.5}"#;
    let cell = "1: r\\x00 @1000000 m:a=1.5";
    check(
        Json,
        &[],
        format!("[{long},{wide},{{\"a\":2}}]"),
        &[cell, cell, "1: k @sent m:a=2.0"],
    );
}

#[test]
fn strings_span_lines_but_an_open_quote_takes_no_other_point() {
    let text = "# comment\r\nt s=\"x\\\"\nu a=9\n\",a=1\r\n\nt s=\"open\nt b=2\nv s=\"y\nz\"\nt a=";
    let expected = [
        "2: t @sent m:s=x\"\nu a=9\n m:a=1.0",
        "6! \"t s=\"open\" is not line protocol",
        "7: t @sent m:b=2.0",
        "8: v @sent m:s=y\nz",
        "10! \"t a=\" is not line protocol",
    ];
    check(LineProtocol, &[], text, &expected);
    check(
        LineProtocol,
        &[],
        b"t s=\"\xff\"\nt a=1",
        &["1! the text is not UTF-8", "2: t @sent m:a=1.0"],
    );
}

#[test]
fn wrong_options_fail_before_the_first_message() {
    let error = |flags: &[&str], names: &[&str]| {
        let families = names.iter().map(|name| ((*name).to_owned(), ColumnTypes::default()));
        Mapper::new(&options(flags), families.collect())
            .unwrap_err()
            .to_string()
    };
    assert!(error(&[], &["_x", "a", "b"]).ends_with("(for example, --family a)"));
    assert!(error(&[], &["_x"]).contains("only internal families"));
    assert!(error(&["--family", "b"], &["a"]).contains("no family \"b\""));
    assert!(error(&["--row", "{id"], &["a"]).contains("closing brace"));
}

#[test]
fn a_mapper_can_move_to_another_thread() {
    let mut mapper = mapper(LineProtocol, &[]);
    let thread = std::thread::spawn(move || map(&mut mapper, "t a=1", RECORD));
    assert_eq!(thread.join().unwrap(), ["1: t @sent m:a=1.0"]);
}

#[test]
fn a_number_keeps_its_digits_until_its_column_is_known() {
    let exact = ["1: t @sent m:n=9007199254740993 m:s=1.50"];
    check(LineProtocol, &[], "t n=9007199254740993,s=1.50", &exact);
    check(
        LineProtocol,
        &[],
        "t n=2.0,a=0,b=-1e3",
        &["1: t @sent m:n=2 m:a=0.0 m:b=-1000.0"],
    );
    for inexact in [
        "t n=9007199254740992.5",
        "t n=9223372036854775808",
        "t a=9007199254740993i",
    ] {
        check(LineProtocol, &[], inexact, &["1! column"]);
    }
    for inexact in [r#"{"a":9007199254740993}"#, r#"{"a":1e999}"#] {
        check(Json, &[], inexact, &["1! column \"a\": TYPE_MISMATCH"]);
    }
}

#[test]
fn only_given_markers_are_missing_readings() {
    check(LineProtocol, &[], "t a=\"NA\"", &["1! column \"a\": TYPE_MISMATCH"]);
    check(
        Json,
        &[],
        r#"{"n":"null","s":"NA"}"#,
        &["1: k @sent m:s=NA", "1! column \"n\""],
    );
    check(Json, &["--missing", "NA"], r#"{"a":"NA"}"#, &[]);
}

#[test]
fn values_that_replace_each_other_are_reported() {
    let (first, replaces) = ("1: k @sent m:a=1.0", "1! column \"a\": the value replaces");
    let objects = r#"[{"a":1},{"a":1.0},{"a":2,"b":2},{"row":"r","a":3}]"#;
    check(
        Json,
        &[],
        objects,
        &[
            first,
            first,
            "1: k @sent m:a=2.0 m:b=2.0",
            replaces,
            "1: r @sent m:a=3.0",
        ],
    );
    check(
        LineProtocol,
        &[],
        "k m:a=1,a=2",
        &["1: k @sent m:a=1.0 m:a=2.0", replaces],
    );

    let timed = "k a=1 1714557600000000000\nk a=2 1714557600000000000";
    let mut points = mapper(LineProtocol, &[]);
    assert!(map(&mut points, timed, RECORD)[2].contains("the value replaces"));
    let close = "k a=1 1714557600000000001\nk a=1 1714557600000000002";
    assert!(map(&mut points, close, RECORD)[2].contains("the value replaces"));
    assert_eq!(map(&mut points, close.replace("002", "001"), RECORD).len(), 2);
    assert!(map(&mut points, "k a=1\nk a=2", RECORD)[2].contains("the value replaces"));
}

#[test]
fn a_record_has_a_limited_number_of_values() {
    let too_many = "1! the record has more than 10000";
    let most = format!("t{} {}a=1", ",x=y".repeat(10), "a=1,".repeat(9_989));
    assert!(map(&mut mapper(LineProtocol, &[]), &most, RECORD)[0].starts_with("1: t,x=y"));
    let (tags, fields) = (",x=y".repeat(20_000), "a=1,".repeat(20_000));
    for line in [format!("{most},a=1"), format!("t{tags} a=1"), format!("t {fields}a=1")] {
        let mut point = crate::line_protocol::ParsedPoint::default();
        point.read(&line, 5).unwrap();
        assert_eq!(point.tags.len() + point.fields.len(), 5);
        check(LineProtocol, &[], line + "\nu a=1", &[too_many, "2: u @sent m:a=1.0"]);
    }
    check(LineProtocol, &[], format!("t s=\"\n\",{fields}a=1"), &[too_many]);
    let object = format!("{{{}\"a\":1}}", "\"a\":1,".repeat(10_000));
    check(Json, &[], &object, &[too_many]);
    for message in [format!("[{object},\n{{\"a\":1}}]"), format!("{object}\n{{\"a\":1}}")] {
        check(Json, &[], message, &[too_many, "2: k @sent m:a=1.0"]);
    }
}

#[test]
fn the_points_of_a_message_are_bounded() {
    let envelope = Envelope {
        key: Some(&[b'k'; 4_096]),
        ..RECORD
    };
    for (format, record) in [(Json, "{\"n\":1}\n"), (LineProtocol, "t n=1\n")] {
        let (mut points, mut rejections) = (0, Vec::new());
        let message = record.repeat(20_000);
        mapper(format, &["--row", "{#key}"]).map(message.as_bytes(), envelope, |result| match result {
            Ok(_) => points += 1,
            Err(rejected) => rejections.push(rejected.line),
        });
        assert!((10_000..16_384).contains(&points), "{points}");
        assert_eq!(rejections, [points + 1]);
    }
}

#[test]
fn a_line_is_mapped_alike_whatever_names_came_before() {
    let many: Vec<String> = (0..1_100).map(|n| format!("f{n}=-0")).collect();
    let many = format!("t {},n=1i,late=2", many.join(","));
    let lines = [
        "t a=1,n=2i,s=\"x\"",
        "t n=3,a=4",
        "t m:n=5,_internal:n=6,x:n=7",
        "t s=8",
        &many,
    ];
    let mut used = mapper(LineProtocol, &[]);
    for line in lines.iter().chain(lines.iter().rev()) {
        assert_eq!(
            map(&mut used, line, RECORD),
            map(&mut mapper(LineProtocol, &[]), line, RECORD)
        );
    }
}
