//! Encodings, delimiters, headers and quotes.

use super::*;
use flate2::{Compression, write::GzEncoder};
use std::io::Write;

const TWO: [&str; 2] = ["f 2024-01-05T00:00:00Z v=1.5", "f 2024-01-06T00:00:00Z v=2"];

#[test]
fn layouts_are_detected() {
    for text in [
        "time,v\n2024-01-05,1.5\n2024-01-06,2",
        "\u{feff}time\tv\r2024-01-05\t1.5\r2024-01-06\t2\r",
        "sep=;\r\nDate;v;;\r\n2024-01-05;1,5;;\r\n2024-01-06;2;;\r\n;;;\r\n",
        "when | v\n2024-01-05 | 1.5\n\n2024-01-06 | 2\n",
        "  when      v\n 2024-01-05   1.5\n 2024-01-06 \t 2  \n",
        "#YY MM DD v\n#yr mo dy m/s\n2024 01 05 1.5\n2024 01 06 2\n",
        "Station,Mast 3\nDate,2024-02-01\n\ntime,v\nUTC,m/s\n2024-01-05,1.5\n2024-01-06,2\n",
        "# a \"comment\ntime,v\n2024-01-05,1.5\n# restart\ntime,v\n2024-01-06,2\n",
        "time,v\n2024-01-05,1.5,\n2024-01-06,2,\n",
    ] {
        assert_eq!(read(text, &[]), TWO, "{text:?}");
    }
}

#[test]
fn flags_describe_other_layouts() {
    let cases: [(&str, &[&str]); 4] = [
        ("2024-01-05,1.5\n2024-01-06,2\n", &["--names", "time,v"]),
        ("time::v\n2024-01-05::1.5\n2024-01-06::2\n", &["--delimiter", "::"]),
        (
            "time,v\n%2024-01-04,1\n2024-01-05,1.5\n2024-01-06,2\n",
            &["--comment", "%"],
        ),
        (
            "time,x\nat,v\n1,10\n2024-01-05,1.5\n2024-01-06,2\n",
            &["--skip-lines", "1", "--skip-after-header", "1"],
        ),
    ];
    for (text, flags) in cases {
        assert_eq!(read(text, flags), TWO, "{text:?}");
    }
    assert_lines(&read("2024-01-05,1\n2024-01-06,2\n", &[]), &["column2=1", "column2=2"]);
    assert_asks("time,v\n1,2024-01-05,1\n", "--names index,time,v");
    assert_asks("time,v,v\n2024-01-05,1,2\n", "--names time,v,v_3");
}

#[test]
fn encodings() {
    let text = "time,°C\n2024-01-05,1\n";
    let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = format!("\u{feff}{text}")
        .encode_utf16()
        .flat_map(u16::to_be_bytes)
        .collect();
    let latin = b"time,\xb0C\n2024-01-05,1\n";
    for lines in [
        read(little, &["--encoding", "utf-16le"]),
        read(big, &[]),
        read(latin, &["--encoding", "latin-1"]),
    ] {
        assert_lines(&lines, &["°C=1"]);
    }
    assert_asks(latin, "--encoding latin1");
}

#[test]
fn truncated_gzip_is_an_error() {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    gzip.write_all(b"time,v\n2024-01-05,1.5\n2024-01-06,2\n").unwrap();
    let bytes = gzip.finish().unwrap();
    assert_eq!(read(&bytes, &[]), TWO);
    for length in 10..bytes.len() {
        assert_asks(&bytes[..length], "truncated");
    }
}

#[test]
fn errors_name_the_line_as_an_editor_counts_it() {
    for ending in ["\n", "\r\n", "\r"] {
        let text = "Logger 7\n\ntime,v\n2024-01-05,\"a\n\nb\"\nbroken,3\n2024-01-07\n2024-01-08,1,2\n2024-01-09,4\n\
                    2024-01-10,5\n2024-01-11,6\n";
        let expected = [
            &format!("v=a{ending}{ending}b"),
            "line 7: \"broken\" is not a time",
            "line 8: the record has 1 field,",
            "line 9: the record has 3 fields",
            "v=4",
            "v=5",
            "v=6",
        ];
        assert_lines(&read(text.replace('\n', ending), &[]), &expected);
    }
}

#[test]
fn an_open_quote_swallows_no_record() {
    let text = "time,v\n2024-01-05,\"open\n2024-01-06,ok\n2024-01-07,\"shut\"\n2024-01-08,\"end\n";
    assert_lines(
        &read(text, &[]),
        &["line 2: a quote", "v=ok", "v=shut", "line 5: a quote"],
    );
    assert_lines(&read(text, &["--no-quotes"]), &["\"open", "ok", "\"shut\"", "\"end"]);
}

#[test]
fn a_real_delimiter_wins_over_whitespace() {
    for name in ["Time (CET)", "Date (UTC)", "time (UTC+00:00)", "Time CET"] {
        for delimiter in [",", ";", "|"] {
            let text = format!("{name},v\n2024-05-01 10:00:00,1\n2024-05-02 11:00:00,2\n").replace(',', delimiter);
            assert_lines(
                &read(text, &["--timezone", "UTC"]),
                &["T10:00:00Z v=1", "T11:00:00Z v=2"],
            );
        }
    }
    assert_eq!(read("time v\n2024-01-05 1,5\n2024-01-06 2,0\n", &[])[0], TWO[0]);
    assert_asks("date T,in\n2024-01-05 1,5\n2024-01-06 2,5\n", "--delimiter ,");
}

#[test]
fn names_that_look_like_numbers_or_times_are_a_header() {
    for time in ["Timestamp", "Zeitpunkt"] {
        for [first, second] in [
            ["Temp (S/N: 40011223)", "RH (S/N: 40011223)"],
            ["1.8.0", "2.8.0"],
            ["1-0:1.8.0", "1-0:2.8.0"],
            ["192.0.2.5", "192.0.2.6"],
            ["21-TT-1001", "21-PT-1002"],
        ] {
            let text =
                format!("Plot 7\n{time},{first},{second}\n2026-03-14 08:00:00,20.5,41\n2026-03-14 08:15:00,21,\n");
            let expected = [format!("{first}=20.5"), format!("{second}=41"), format!("{first}=21")];
            assert_lines(&read(&text, &[]), &expected.each_ref().map(String::as_str));
        }
    }
}

#[test]
fn a_record_with_too_many_fields_is_refused() {
    let commas = ",".repeat(300_000);
    assert_asks(&commas, "line 1: a record has more than the limit of 100000 fields");
    let error = format!("{:?}", open(commas.as_bytes(), &["--delimiter", ","]).err());
    assert!(error.contains("limit of 100000 fields"), "{error}");
    let text = format!("time,v\n2024-01-05,1.5\n{commas}\n2024-01-06,2\n");
    let lines = read(text, &["--delimiter", ","]);
    assert_lines(&lines, &[TWO[0], "line 3: a record has more than the limit", TWO[1]]);
}

#[test]
fn a_line_beyond_the_limit_is_refused() {
    let mut lines = open_text(Box::new(std::io::repeat(b'a')), None).unwrap();
    let error = format!("{:?}", lines.next().err());
    assert!(
        error.contains("limit of 48 MiB") && !error.contains("intact"),
        "{error}"
    );
}
