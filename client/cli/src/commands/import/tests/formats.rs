//! InfluxDB's formats and JSON.

use super::*;

#[test]
fn all_of_influxdbs_formats_give_the_same_cells() {
    let expected = [
        "tank,id=t\\\\ 1,site=a 2024-05-01T10:00:00Z level=2.5",
        "tank,id=t\\\\ 1,site=a 2024-05-01T10:00:00Z starts=3",
    ];
    for text in [
        "# DDL\nCREATE DATABASE x WITH NAME y\n# DML\ntank,site=a,id=t\\ 1 level=2.5,starts=3i 1714557600000000000\n",
        "name,tags,time,level\ntank,\"id=t\\ 1,site=a\",1714557600000000000,2.5\n\
         name,tags,time,starts\ntank,\"id=t\\ 1,site=a\",2024-05-01T10:00:00Z,3\n",
        "#group,false,false,false,false,true,true,true,true\n\
         #datatype,string,long,dateTime:RFC3339,double,string,string,string,string\n#default,_result,,,,,,,a\n\
         ,result,table,_time,_value,_field,_measurement,id,site\n,,0,2024-05-01T10:00:00Z,2.5,level,tank,t 1,\n\n\
         ,result,table,_time,_value,_field,_measurement,id,site\n,,1,2024-05-01T10:00:00Z,3,starts,tank,t 1,a\n",
        "#datatype measurement,tag,tag,double,long,dateTime:RFC3339\n\
         m,id,site,level,starts,time\ntank,t 1,a,2.5,3,2024-05-01T10:00:00Z\n",
    ] {
        assert_eq!(read(text, &[]), expected, "{text}");
    }
}

#[test]
fn line_protocol_reports_bad_lines_and_continues() {
    let text = "m,id=1 a=\"x\ny\" 1\nm,id=1 a=\"open 2\nm,id=1 a=3 3\nm,id=1 a=4 4\nm,id=1 a=5 5\nm a=6 6\n";
    let lines = read(text, &["--precision", "s", "--force-time-unit", "--row", "d-{id}"]);
    let first = "d-1 1970-01-01T00:00:01Z a=x\ny";
    assert_lines(
        &lines,
        &[
            first,
            "line 3: ",
            "a=3",
            "a=4",
            "a=5",
            "line 7: the record has no value for {id}",
        ],
    );
    assert_asks("m a=1\n", "--default-time");
}

#[test]
fn json_keeps_the_digits_of_numbers() {
    let text = "{\"ts\": 1714557600, \"id\": 7, \"a\": 0.30000000000000004, \"b\": null, \"c\": \"x\\ny\"}\n{\"ts\n";
    let lines = read(text, &["--time-unit", "s", "--row", "d-{id}"]);
    let first = "d-7 2024-05-01T10:00:00Z a=0.30000000000000004";
    assert_lines(&lines, &[first, "c=x\ny", "line 2: the line is not a JSON object"]);
    let truncated = "[\n  {\"row\":\"r\",\"timestamp\":\"2024-05-01T10:00:00Z\",\"m:a\":1},\n";
    assert_lines(&read(truncated, &[]), &["a=1", "before its JSON array is closed"]);
    assert!(read("", &[]).is_empty() && read("[]\n", &[]).is_empty());
}

#[test]
fn a_file_name_does_not_stand_for_a_primary_key() {
    let text = "{\"ts_ms\":1714557600000}\n{\"op\":\"c\",\"after\":{\"id\":3,\"ts\":1714557600000,\"a\":1}}\n";
    let error = format!("{:?}", open(text.as_bytes(), &["--mapping", "debezium"]).err());
    assert!(error.contains("--row"), "{error}");
    let (_, mut source) = open(text.as_bytes(), &["--mapping", "debezium", "--row", "{id}"]).unwrap();
    assert!(source.next(&mut Record::default()).unwrap() && source.routine_messages() == 1);
}

#[test]
fn an_array_on_one_line_is_read_in_pieces() {
    let note = "], {".repeat(500);
    let element = |at| format!(r#"{{"row":"r{at}","time":"2024-05-01T10:00:00Z","a":{at},"note":"\"{note}"}}"#);
    let elements: Vec<String> = (0..400).map(element).collect();
    let array = format!("[{}]", elements.join(", "));
    let mut lines = open_text(Box::new(Cursor::new(array.clone())), None).unwrap();
    assert!(lines.next().unwrap().unwrap().text.len() < array.len() / 2);
    let expected = read(elements.join("\n"), &[]);
    assert!(expected.len() == 800 && read(&array, &[]) == expected);
    let truncated = read(&array[..array.len() - 1], &[]);
    assert!(truncated.last().unwrap().contains("before its JSON array is closed"));
}

#[test]
fn a_flag_that_the_format_would_ignore_is_an_error() {
    let json = "{\"time\":\"2024-05-01T10:00:00Z\",\"a\":1}\n";
    let points = "m a=1 1714557600000000000\n";
    let influx = "name,tags,time,a\nm,,1714557600000000000,1\n";
    let csv = "time,a\n2024-05-01,1\n";
    let export = "row,timestamp,m:a\nr,2024-05-01T10:00:00Z,1\n";
    for (text, flag) in [
        (json, "--decimal=,"),
        (json, "--no-header"),
        (json, "--comment=%"),
        (points, "--names=a"),
        (points, "--timezone=UTC"),
        (points, "--literal"),
        (influx, "--thousands=,"),
        (influx, "--record-time"),
        (csv, "--records=a"),
        (csv, "--unquote=a"),
        (export, "--decimal=,"),
    ] {
        assert!(open(text.as_bytes(), &[]).is_ok(), "{text}");
        let error = open(text.as_bytes(), &[flag]).err().expect("the flag is refused");
        let name = flag.split('=').next().unwrap();
        assert!(error.is_usage() && error.to_string().contains(name), "{flag}: {error}");
    }
}

#[test]
fn a_tag_can_become_an_attribute() {
    for text in [
        "ups,id=u1,site=oslo load=20 1714557600000000000\n",
        "name,tags,time,load\nups,\"id=u1,site=oslo\",1714557600000000000,20\n",
    ] {
        let mut lines = read(text, &["--row", "{id}", "--rename", "site=m:place"]);
        lines.sort();
        assert_lines(
            &lines,
            &["u1 2024-05-01T10:00:00Z load=20", "u1 2024-05-01T10:00:00Z place=oslo"],
        );
    }
}

#[test]
fn an_optional_part_and_a_skip_rule_must_match_something() {
    let json = "{\"id\":\"a\",\"channel\":1,\"type\":\"data\",\"time\":\"2024-05-01T10:00:00Z\"}\n";
    let points = "m,id=a,channel=1 v=1 1714557600000000000\n";
    let influx = "name,tags,time,v\nm,\"id=a,channel=1\",1714557600000000000,1\n";
    let unmatched = |text: &str, flag: &str| {
        let (_, mut source) = open(text.as_bytes(), &["--row={id}", flag]).unwrap();
        assert!(source.next(&mut Record::default()).unwrap());
        source.unmatched().join(", ")
    };
    for text in [json, points, influx] {
        assert_eq!(unmatched(text, "--row={id}{'/'?chanel}"), "--row chanel");
        assert_eq!(unmatched(text, "--row={id}{'/'?channel}"), "");
    }
    assert_eq!(unmatched(json, "--skip=type=ping and typ=ping"), "--skip typ");
}

#[test]
fn json_without_a_time_gets_the_advice_that_fits() {
    let record = r#"{"time":"2024-05-01T10:00:00Z","v":1}"#;
    assert_asks(format!(r#"{{"context":"x","value":[{record}]}}"#), "--records value");
    let error = format!("{:?}", open(record.as_bytes(), &["--time-column", "tme"]).err());
    assert!(error.contains("--time-column tme matches nothing"), "{error}");
}
