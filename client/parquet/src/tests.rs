//! Writes exports to a directory or to memory, and reads them back.

use crate::dataset::ParquetFile;
use crate::layout::{Families, RowType};
use crate::location::Location;
use crate::{DAY_MICROS, Export, Kind, Reader, Shape, Target, is_parquet, list};
use object_store::memory::InMemory;
use parquet::data_type::{Int96, Int96Type};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use std::path::Path;
use std::sync::Arc;
use tidemark_client::{Cell, ColumnTypes, Timestamp, Value, ValueType};

fn cell(qualifier: &'static str, timestamp: i64, value: impl Into<Value>) -> Cell {
    Cell::new("m", qualifier, Timestamp::from_micros(timestamp), value)
}

fn wide(qualifiers: &[&str]) -> Shape {
    let families = Families::new(vec![("m".to_owned(), ColumnTypes::all(ValueType::Float64))]);
    let column = |qualifier: &&str| families.column("m", qualifier.as_bytes()).unwrap();
    Shape::Wide(qualifiers.iter().map(column).collect())
}

fn start(path: &Path, by_day: bool, shape: Shape) -> Export {
    let target = Target::open(path.to_str().unwrap(), by_day).unwrap();
    Export::start(target, shape, RowType::String).unwrap()
}

fn files(path: &Path) -> Vec<ParquetFile> {
    list(path.to_str().unwrap()).unwrap()
}

/// Each record as comma-separated text, with `-` for null.
fn records(file: &ParquetFile) -> Vec<String> {
    let (mut reader, mut records) = (Reader::open(file).unwrap(), Vec::new());
    while let count @ 1.. = reader.next_batch().unwrap() {
        for record in 0..count {
            let text = |field| {
                let mut text = String::new();
                let is_valid = reader.text(field, record, &mut text);
                if is_valid { text } else { "-".to_owned() }
            };
            records.push((0..reader.fields().len()).map(text).collect::<Vec<_>>().join(","));
        }
    }
    records
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_long_form_keeps_every_type_locally_and_in_an_object_store() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cells");
    let mut export = start(&path, false, Shape::Long);
    let cells = [
        cell("f", 1, -0.0),
        cell("i", 2, i64::MIN),
        cell("b", 3, true),
        cell("s\n", 4, String::new()),
        cell("x", 5, vec![0xff_u8, b'\\']),
    ];
    export.push(b"r", &cells).unwrap();
    assert!(!path.exists());
    assert_eq!(export.finish().unwrap().records, 5);
    assert!(is_parquet(&path));
    let expected = [
        "r,m,f,1970-01-01T00:00:00.000001Z,-0.0,-,-,-,-",
        "r,m,i,1970-01-01T00:00:00.000002Z,-,-9223372036854775808,-,-,-",
        "r,m,b,1970-01-01T00:00:00.000003Z,-,-,true,-,-",
        r"r,m,s\x0a,1970-01-01T00:00:00.000004Z,-,-,-,,-",
        r"r,m,x,1970-01-01T00:00:00.000005Z,-,-,-,-,\xff\\",
    ];
    let mut file = files(&path).remove(0);
    assert_eq!(records(&file), expected);

    file.location = Location {
        objects: Arc::new(InMemory::new()),
        local: None,
        ..file.location
    };
    let error = Reader::open(&file).err().unwrap();
    assert!(matches!(error, crate::ParquetError::Store { .. }), "{error}");
    let Location { objects, path: key, .. } = &file.location;
    let bytes = std::fs::read(&path).unwrap();
    objects.put_opts(key, bytes.into(), Default::default()).await.unwrap();
    assert_eq!(records(&file), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_partitioned_export_has_a_directory_per_day() {
    let dir = tempfile::tempdir().unwrap();
    let mut export = start(dir.path(), true, wide(&["a", "date"]));
    let last = DAY_MICROS - 1;
    assert_eq!(
        export
            .push(b"r", &[cell("a", last, 1.5), cell("b", last, 9.0)])
            .unwrap(),
        1
    );
    assert_eq!(export.push(b"s", &[cell("b", last, 9.0)]).unwrap(), 0);
    export.push(b"r", &[cell("date", DAY_MICROS, 2.5)]).unwrap();
    let totals = export.finish().unwrap();
    assert_eq!((totals.files, totals.records, totals.cells), (2, 2, 2));
    assert!(dir.path().join("_SUCCESS").exists());

    let files = files(dir.path());
    assert_eq!(files[1].partitions, [("date".to_owned(), "1970-01-02".to_owned())]);
    assert_eq!(records(&files[0]), ["r,1970-01-01T23:59:59.999999Z,1.5,-"]);
    assert_eq!(records(&files[1]), ["r,1970-01-02T00:00:00Z,-,2.5"]);
    let reader = Reader::open(&files[0]).unwrap();
    assert_eq!(reader.fields()[1].kind, Kind::Instant(1_000));
    assert_eq!(reader.fields()[3].name, "m:date");
    assert_eq!(reader.fields()[3].column, Some(("m".to_owned(), b"date".to_vec())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_unfinished_export_is_not_readable_and_a_failed_one_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut export = start(dir.path(), true, Shape::Long);
    export
        .push(b"r", &[cell("a", 0, 1.0), cell("a", DAY_MICROS, 2.0)])
        .unwrap();
    assert!(dir.path().join("date=1970-01-01/part-00000.parquet").exists());
    assert!(!dir.path().join("_SUCCESS").exists());
    for directory in ["", "date=1970-01-01"] {
        let error = list(dir.path().join(directory).to_str().unwrap()).unwrap_err();
        assert!(error.to_string().contains("incomplete"), "{error}");
    }
    let error = Target::open(dir.path().to_str().unwrap(), true).unwrap_err();
    assert!(error.to_string().contains("not empty"), "{error}");
    drop(export);
    start(dir.path(), true, Shape::Long).finish().unwrap();
    assert_eq!(files(dir.path()).len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_failed_export_keeps_the_previous_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("t.parquet");
    start(&path, false, wide(&["a"])).finish().unwrap();
    let mut export = start(&path, false, wide(&["a"]));
    export.push(b"r", &[cell("a", 0, 1.0)]).unwrap();
    let error = export.push(b"\xff", &[cell("a", 0, 1.0)]).unwrap_err();
    assert!(error.action().contains("--row-type binary"), "{error}");
    drop(export);
    assert!(records(&files(&path)[0]).is_empty());
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn row_groups_leave_memory_and_files_are_cut_at_their_limit() {
    const CELLS: u64 = 100;
    let dir = tempfile::tempdir().unwrap();
    let mut target = Target::open(dir.path().to_str().unwrap(), false).unwrap();
    target.file_bytes = 1 << 20;
    let mut export = Export::start(target, Shape::Long, RowType::String).unwrap();
    // Snappy finds no repetition in this sequence.
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    let words = std::iter::successors(Some(1), next).take(1 << 17);
    let mut value: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
    for at in 0..CELLS {
        value[0] = at as u8;
        export.push(b"r", &[cell("v", at as i64, value.clone())]).unwrap();
    }
    assert!(dir.path().join("part-00000.parquet").exists());
    assert_eq!(export.finish().unwrap().files, 2);
    let count = |file: &ParquetFile| Reader::open(file).unwrap().records();
    assert_eq!(files(dir.path()).iter().map(count).sum::<u64>(), CELLS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_directory_is_listed_as_query_engines_list_it() {
    let dir = tempfile::tempdir().unwrap();
    let create = |name: &str| {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, "damaged").unwrap();
    };
    for name in [
        "_id=a%2Fb%/0",
        "_id=__HIVE_DEFAULT_PARTITION__/0",
        "_temporary/0",
        ".0.crc",
    ] {
        create(name);
    }
    let files = files(dir.path());
    let values: Vec<&str> = files.iter().map(|file| &file.partitions[0].1[..]).collect();
    assert_eq!(values, ["", "a/b%"]);
    assert!(matches!(
        Reader::open(&files[1]),
        Err(crate::ParquetError::Unreadable(_))
    ));
    create("_delta_log/0.json");
    assert!(list(dir.path().to_str().unwrap()).is_err());
}

/// Writes a file without records, whose schema has these fields, and opens it.
fn open_schema(fields: &str) -> crate::Result<Reader> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.parquet");
    let schema = Arc::new(parse_message_type(&format!("message m {{ {fields} }}")).unwrap());
    let writer = SerializedFileWriter::new(std::fs::File::create(&path).unwrap(), schema, Default::default());
    writer.unwrap().close().unwrap();
    Reader::open(&files(&path)[0])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_schema_beyond_the_limits_is_refused() {
    let nested = |depth| {
        let (open, close) = ("optional group g {".repeat(depth), "}".repeat(depth));
        format!("{open} optional int64 t (TIMESTAMP(MICROS,true)); {close} optional double v;")
    };
    assert_eq!(open_schema(&nested(10)).unwrap().unsupported(), ["g"]);
    // Groups side by side do not add up.
    assert!(open_schema(&nested(1).repeat(200)).is_ok());
    let error = open_schema(&nested(101)).err().unwrap();
    assert!(error.to_string().contains("100 levels"), "{error}");
    let wide: String = (0..10_001).map(|at| format!("optional double v{at};")).collect();
    let error = open_schema(&wide).err().unwrap();
    assert!(error.to_string().contains("10001 fields"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn int96_holds_the_dates_that_spark_uses_for_never_and_always() {
    const JULIAN_DAYS: [u32; 3] = [5_373_484, 1_721_426, 2_440_589];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.parquet");
    let schema = Arc::new(parse_message_type("message m { required int96 t; }").unwrap());
    let mut writer =
        SerializedFileWriter::new(std::fs::File::create(&path).unwrap(), schema, Default::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    let values = JULIAN_DAYS.map(|day| Int96::from(vec![1_000, 0, day]));
    column.typed::<Int96Type>().write_batch(&values, None, None).unwrap();
    column.close().unwrap();
    group.close().unwrap();
    writer.close().unwrap();
    let expected = ["9999-12-31", "0001-01-01", "1970-01-02"].map(|day| format!("{day}T00:00:00.000001Z"));
    assert_eq!(records(&files(&path)[0]), expected);
}
