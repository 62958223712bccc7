//! Import stores or reports every reading of files as instruments and other stores write them.

use super::Fixture;
use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tidemark_integration::cluster::run_test;

impl Fixture {
    /// Imports `content` into the table `name`, which is created if necessary. Checks the exit code and stderr.
    async fn import(&self, name: &str, content: impl AsRef<[u8]>, flags: &str, code: i32, said: &[&str]) -> Result<()> {
        let file = self.file(&format!("{name}.txt"), content)?;
        let mut arguments = vec!["import", &file, "--table", name, "--create"];
        arguments.extend(flags.split_whitespace());
        self.cli.rejected(&arguments, code, said).await
    }

    /// Checks a table's cells, in any order, as lines of an export.
    async fn expect_exported(&self, table: &str, expected: &[&str]) -> Result<()> {
        let export = self.ok(&format!("export {table}")).await?;
        let mut cells: Vec<&str> = export.lines().skip(1).collect();
        let mut expected = expected.to_vec();
        cells.sort_unstable();
        expected.sort_unstable();
        ensure!(cells == expected, "{table} has {cells:#?}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_of_instruments_and_other_stores_are_read() {
    run_test(async {
        let fixture = Fixture::start().await?;
        let semicolons = "Date;Time;CO;T;;\r\n14/06/2023;07.00.00;1,5;18,25;;\r\n14/06/2023;08.00.00;-200;19,5;;\r\n\
                          ;;;;;\r\n";
        fixture.import("air", semicolons, "--missing -200", 0, &["UTC"]).await?;
        let air = [
            "air,m,CO,2023-06-14T07:00:00Z,1.5",
            "air,m,T,2023-06-14T07:00:00Z,18.25",
            "air,m,T,2023-06-14T08:00:00Z,19.5",
        ];
        fixture.expect_exported("air", &air).await?;

        let logger = "\"TOA5\",\"Mast3\",\"CR300\",\"1\",\"Std.1\",\"CPU:mast\",\"1\",\"Hour\"\r\n\
                      \"TIMESTAMP\",\"RECORD\",\"Wind\"\r\n\"TS\",\"RN\",\"m/s\"\r\n\"\",\"\",\"Avg\"\r\n\
                      \"2024-07-02 05:00:00\",0,3.5\r\n\"2024-07-02 06:00:00\",1,\"NAN\"\r\n\
                      \"2024-07-02 07:00:00\",2,4.25\r\n";
        fixture
            .import("mast", logger, "--columns Wind", 0, &["lines 3 to 4"])
            .await?;
        let wind = [
            "mast,m,Wind,2024-07-02T05:00:00Z,3.5",
            "mast,m,Wind,2024-07-02T07:00:00Z,4.25",
        ];
        fixture.expect_exported("mast", &wind).await?;

        let points = "tank,id=t1 level=2.5,starts=3i 1714557600000000000\ntank,id=t2 level=4.0 1714557600000000000\n";
        fixture.import("tanks", points, "", 0, &[]).await?;
        let tanks = [
            "\"tank,id=t1\",m,level,2024-05-01T10:00:00Z,2.5",
            "\"tank,id=t1\",m,starts,2024-05-01T10:00:00Z,3",
            "\"tank,id=t2\",m,level,2024-05-01T10:00:00Z,4.0",
        ];
        fixture.expect_exported("tanks", &tanks).await?;

        let sheet = "\u{feff}time,Temp °C\r\n2024-01-05 08:00:00,4.5\r\n".encode_utf16();
        let sheet: Vec<u8> = sheet.flat_map(u16::to_le_bytes).collect();
        fixture.import("sheet", sheet, "", 0, &[]).await?;
        fixture
            .expect_exported("sheet", &["sheet,m,Temp °C,2024-01-05T08:00:00Z,4.5"])
            .await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compact_dates_are_not_taken_for_times_in_1970() {
    run_test(async {
        let fixture = Fixture::start().await?;
        let text = "STATION,DATE,RAIN\nS1,20230501,12\nS1,20230502,0\n";
        fixture
            .import("rain", text, "--row {STATION}", 2, &["--time-format '%Y%m%d'"])
            .await?;
        let flags = "--row {STATION} --time-format %Y%m%d";
        fixture
            .import("rain", text, &format!("{flags} --dry-run"), 0, &["type=float64"])
            .await?;
        ensure!(!fixture.ok("table list").await?.contains("rain"));
        fixture.import("rain", text, flags, 0, &[]).await?;
        let rain = [
            "S1,m,RAIN,2023-05-01T00:00:00Z,12.0",
            "S1,m,RAIN,2023-05-02T00:00:00Z,0.0",
        ];
        fixture.expect_exported("rain", &rain).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readings_that_fall_on_one_cell_are_separated_or_reported() {
    run_test(async {
        let fixture = Fixture::start().await?;
        let text = "time,kwh\n2023-10-29 01:30:00,4\n2023-10-29 02:00:00,5\n2023-10-29 02:30:00,6\n\
                    2023-10-29 02:00:00,7\n2023-10-29 02:30:00,8\n2023-10-29 03:00:00,9\n";
        fixture
            .import("utc", text, "", 5, &["replaced 2 readings", "line 3: line 5"])
            .await?;
        fixture.import("utc", text, "--on-duplicate last", 0, &[]).await?;
        for _ in 0..2 {
            fixture
                .import("local", text, "--timezone Europe/Berlin", 0, &[])
                .await?;
        }
        let local = [
            "local,m,kwh,2023-10-28T23:30:00Z,4.0",
            "local,m,kwh,2023-10-29T00:00:00Z,5.0",
            "local,m,kwh,2023-10-29T00:30:00Z,6.0",
            "local,m,kwh,2023-10-29T01:00:00Z,7.0",
            "local,m,kwh,2023-10-29T01:30:00Z,8.0",
            "local,m,kwh,2023-10-29T02:00:00Z,9.0",
        ];
        fixture.expect_exported("local", &local).await?;
        let close = "m v=1 1714557600000000001\nm v=1 1714557600000000002\n";
        fixture.import("close", close, "", 5, &["same microsecond"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_records_are_named_and_the_import_resumes_after_a_fix() {
    run_test(async {
        let fixture = Fixture::start().await?;
        let quote = "time,v,note\n2024-02-01T00:00:00Z,1,ok\n2024-02-01T00:01:00Z,2,\"door open\n\
                     2024-02-01T00:02:00Z,3,ok\n2024-02-01T00:03:00Z,4,ok\n";
        fixture
            .import("quote", quote, "", 5, &["line 3: a quote opens"])
            .await?;

        let text = "time,v\r\n2024-01-05 08:00:00,1\r\n2024-01-05 09:00:00,2\r\nbroken,3\r\n";
        fixture
            .import("w", text, "", 5, &["line 4: \"broken\" is not a time"])
            .await?;
        let fixed = text.replace("broken", "2024-01-05 10:00:00");
        fixture
            .import("w", &fixed, "--resume --timezone +01:00", 1, &["other cells"])
            .await?;
        fixture
            .import("w", fixed.replace(",2\r", ",7\r"), "--resume", 1, &["other cells"])
            .await?;
        // Resuming does not write the first records again.
        fixture.ok("delete w w").await?;
        fixture.import("w", &fixed, "--resume", 0, &[]).await?;
        fixture.expect_exported("w", &["w,m,v,2024-01-05T10:00:00Z,3.0"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_cell_does_not_lose_its_neighbors() {
    run_test(async {
        let fixture = Fixture::start().await?;
        fixture
            .ok("table create t --family m:type=int64 --family recent:ttl=1d")
            .await?;
        let text = "time,m:a,recent:b,m:c,m:d\n2020-01-01T00:00:00Z,1,2,x,4\n2020-01-02T00:00:00Z,,2,,\n";
        let said = ["2 cells older than the TTL", "line 2: column \"m:c\": TYPE_MISMATCH"];
        fixture.import("t", text, "--on-error skip", 5, &said).await?;
        fixture
            .expect_exported("t", &["t,m,a,2020-01-01T00:00:00Z,1", "t,m,d,2020-01-01T00:00:00Z,4"])
            .await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_form_of_export_is_imported() {
    run_test(async {
        let fixture = Fixture::start().await?;
        let families = "--family m:type=float64,type.n=int64,type.s=string --family raw";
        fixture.ok(&format!("table create source {families}")).await?;
        let cells = "m:a=0.1 m:b=NaN m:n=40000000000000001 m:s=1,5\\x0a\\\\ raw:q=\\xff\"";
        fixture.ok(&format!("put source #r\\x00 {cells}")).await?;
        let expected = fixture.ok("export source").await?;
        let forms = [
            "a.csv",
            "b.jsonl",
            "c.csv.gz --wide",
            "d.ndjson.gz --wide",
            "e.txt --output json",
        ];
        for (number, form) in forms.into_iter().enumerate() {
            let (name, flags) = form.split_at(form.find(' ').unwrap_or(form.len()));
            let file = fixture.file(name, "")?;
            fixture.ok(&format!("export source --to {file}{flags}")).await?;
            fixture.ok(&format!("table create t{number} {families}")).await?;
            fixture.ok(&format!("import {file} --table t{number}")).await?;
            let copy = fixture.ok(&format!("export t{number}")).await?;
            ensure!(copy == expected, "{form} gave {copy}, not {expected}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exported_text_that_spells_a_number_comes_back_as_text() {
    run_test(async {
        let fixture = Fixture::start().await?;
        let family = "m:type=float64,auto-types=true,type.version=string,type.count=int64";
        fixture.ok(&format!("table create t --family {family}")).await?;
        let lines = "a count=2i,level=0.5,version=\"1.10\" 1714557600000000000\n\
                     b count=7i,level=1.5,version=\"2\" 1714557600000000000\n\
                     c count=\"1.10\",level=\"007\" 1714557600000000000\n";
        fixture.import("t", lines, "", 0, &[]).await?;
        let values = async |table: &str| -> Result<Vec<Value>> {
            let cells: Vec<Value> = serde_json::from_str(&fixture.ok(&format!("scan {table} --output json")).await?)?;
            Ok(cells.iter().map(|cell| cell["value"].clone()).collect())
        };
        let expected = values("t").await?;
        ensure!(
            json!(expected) == json!([2, 0.5, "1.10", 7, 1.5, "2", "1.10", "007"]),
            "{expected:?}"
        );
        for (number, form) in [
            "csv",
            "jsonl",
            "parquet",
            "csv --wide",
            "jsonl --wide",
            "parquet --wide",
        ]
        .iter()
        .enumerate()
        {
            let target = format!("{}/{number}.{form}", fixture.cluster.world.root().display());
            fixture.ok(&format!("export t --to {target}")).await?;
            let file = target.trim_end_matches(" --wide");
            fixture
                .ok(&format!("import {file} --table copy{number} --create"))
                .await?;
            let found = values(&format!("copy{number}")).await?;
            ensure!(found == expected, "{form}: {found:?}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_is_resumed_and_does_not_wake_silent_devices() {
    run_test(async {
        let fixture = Fixture::start().await?;
        let readings = "time,row,pressure,meta:site\n2026-03-01T00:00:00Z,pump-1,4.2,oslo\n";
        fixture.import("fleet", readings, "", 0, &[]).await?;
        let registry = "device,site,model\npump-1,rome,P100\npump-2,pune\npump-3,oslo,P300\npump-4,oslo,P400\n";
        let flags = "--row {device} --family meta";
        fixture.import("fleet", registry, flags, 5, &["line 3"]).await?;
        let fixed = registry.replace("pune", "pune,P200");
        fixture
            .import("fleet", fixed, &format!("{flags} --resume"), 0, &["no time column"])
            .await?;
        let silent = fixture
            .ok("state fleet --silent-since -1h --column meta:site --output json")
            .await?;
        let silent: Vec<Value> = serde_json::from_str(&silent)?;
        ensure!(
            silent.len() == 4 && silent[0].to_string().contains("rome"),
            "{silent:?}"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_pass_through_the_repeated_hour_is_never_stored() {
    run_test(async {
        let fixture = Fixture::start().await?;
        let text = "time,kwh\n2023-10-29 01:30,4\n2023-10-29 02:00,5\n2023-10-29 02:30,6\n";
        let flags = "--timezone Europe/Berlin";
        fixture.import("meter", text, flags, 2, &["occurs twice"]).await?;
        ensure!(!fixture.ok("table list").await?.contains("meter"));
        let flags = format!("{flags} --on-error skip");
        fixture.import("meter", text, &flags, 5, &["skipped 2 records"]).await?;
        fixture
            .expect_exported("meter", &["meter,m,kwh,2023-10-28T23:30:00Z,4.0"])
            .await
    })
    .await;
}
