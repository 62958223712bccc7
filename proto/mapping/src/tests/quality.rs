//! INV-184: a value that its payload marks as bad, missing or in another unit is not an ordinary reading.

use super::*;

/// The lines of [`map`], and how many values were withheld.
fn withhold(flags: &str, message: &str) -> (Vec<String>, u64) {
    let flags = format!("--record-time --row r {flags}");
    let mut mapper = automatic(&flags.split_whitespace().collect::<Vec<_>>());
    (map(&mut mapper, message, RECORD), mapper.withheld())
}

const OPC: &str = "--mapping opc-publisher";

#[test]
fn only_good_values_of_opc_ua_are_stored() {
    for (status, is_good) in [
        (r#""StatusCode":{"Code":2156658688,"Symbol":"BadSensorFailure"}"#, false),
        (r#""StatusCode":{"Symbol":"UncertainLastUsableValue"}"#, false),
        (r#""StatusCode":1083179008"#, false),
        (r#""Status":{"Code":2147483648}"#, false),
        (r#""Status":"BadNoCommunication""#, false),
        (r#""StatusCode":{"Code":3145728,"Symbol":"GoodClamped"}"#, true),
        (r#""StatusCode":{}"#, true),
        (r#""Status":0"#, true),
        (r#""Status":"Good""#, true),
    ] {
        let expected = if is_good {
            (vec!["1: r @sent m:t=0.0".to_owned()], 0)
        } else {
            (Vec::new(), 1)
        };
        for message in [
            r#"{"Messages":[{"Payload":{"t":{"Value":0,STATUS}}}]}"#,
            r#"{"Messages":[{STATUS,"Payload":{"t":{"Value":0}}}]}"#,
            r#"{"NodeId":"t","Value":{"Value":0,STATUS}}"#,
            r#"{"NodeId":"t",STATUS,"Value":{"Value":0}}"#,
        ] {
            let message = message.replace("STATUS", status);
            assert_eq!(withhold(OPC, &message), expected, "{message}");
        }
    }
}

#[test]
fn a_bad_field_of_opc_ua_leaves_the_others_and_its_status() {
    let message = r#"{"Status":2156658688,"Payload":{"a":{"Value":0,"StatusCode":2156658688},"b":{"Value":1},
        "c":{"Value":{"Type":11}},"d":{"SourceTimestamp":"2024-05-01T10:00:00Z"}}}"#;
    assert_eq!(withhold(OPC, message), (vec!["1: r @sent m:b=1.0".to_owned()], 3));
    let (lines, _) = withhold(&format!("{OPC} --values Value,StatusCode"), message);
    assert_eq!(
        lines,
        ["1: r @sent m:a.StatusCode=2156658688.0", "1: r @sent m:b.Value=1.0"]
    );
}

#[test]
fn the_format_json_keeps_what_a_mapping_knows() {
    let json = Options {
        message_format: Some(Json),
        ..options(&["--mapping", "opc-publisher"])
    };
    assert_eq!(json.with_mapping().unwrap().message_format, Some(MessageFormat::OpcUa));
}

#[test]
fn a_sparkplug_metric_may_be_null_bad_or_stale() {
    for (mark, is_good) in [
        (r#""isNull":true"#, false),
        (r#""is_null":true"#, false),
        (r#""properties":{"Quality":{"type":"Int32","value":0}}"#, false),
        (
            r#""properties":{"keys":["u","Quality"],"values":[{},{"intValue":500}]}"#,
            false,
        ),
        (r#""properties":{"Quality":{"type":"Int32","value":192}}"#, true),
        (r#""properties":{"keys":["u"],"values":[{"intValue":0}]}"#, true),
        (r#""isNull":false"#, true),
    ] {
        let message = format!(r#"{{"metrics":[{{"name":"t","value":0,{mark}}}]}}"#);
        let (lines, withheld) = withhold("--mapping sparkplug-b", &message);
        assert_eq!(lines == ["1: r @sent m:t=0.0"], is_good, "{mark}");
        assert_eq!(lines.len() as u64 + withheld, 1, "{mark}");
    }
}

#[test]
fn placeholders_simulations_and_requested_values_are_not_readings() {
    let change = r#"{"op":"u","after":{"a":1,"notes":"__debezium_unavailable_value"}}"#;
    let expected = (vec!["1: r @sent m:a=1.0".to_owned()], 1);
    assert_eq!(withhold("--mapping debezium", change), expected);
    let uplink =
        r#"{"end_device_ids":{"device_id":"d"},"uplink_message":{"decoded_payload":{"t":1}},"simulated":true}"#;
    assert_eq!(deliver("the-things-network", uplink), (Vec::new(), 1));
    let twin = "#iothub-message-source=twinChangeEvents\n{\"properties\":{\"desired\":{\"t\":1}}}";
    assert_eq!(deliver("iot-hub", twin), (Vec::new(), 1));
}

#[test]
fn a_value_in_another_unit_has_its_own_column() {
    let pack = r#"[{"bn":"d","bt":1714557600,"bu":"Cel","n":"t","v":20},{"n":"t","u":"K","t":1,"v":293},
        {"bu":"kWh","n":"e","v":2,"s":9}]"#;
    let cells = ["d +0 t=20.0", "d +1000 t.K=293.0", "d +0 e.kWh=2.0 e.kWh.sum=9.0"];
    stores("--mapping senml", "", pack, &cells);
    let sensor = r#"{"Time":"2024-05-01T10:00:00Z","B":{"OBJTMP":90,"Temperature":68,"Humidity":40,"Pressure":760},
        "PressureUnit":"mmHg","TempUnit":"F"}"#;
    let cells = [
        "k +0 B.OBJTMP.F=90.0 B.Temperature.F=68.0 B.Humidity=40.0 B.Pressure.mmHg=760.0 \
         PressureUnit='mmHg' TempUnit='F'",
    ];
    stores("--mapping tasmota", "k", sensor, &cells);
}

#[test]
fn local_times_need_a_zone() {
    let sensor = r#"{"Time":"2024-05-01T06:00:00","a":1}"#;
    stores("--mapping tasmota", "k", sensor, &["! --timezone"]);
    stores(
        "--mapping tasmota --timezone America/New_York",
        "k",
        sensor,
        &["k +0 a=1.0"],
    );
}
