//! The shipped mappings, and other public payload shapes, on invented values.

use super::*;

#[test]
fn every_shipped_mapping_is_valid() {
    for (name, _) in crate::SHIPPED {
        automatic(&["--mapping", name]);
    }
}

#[test]
fn iot_hub_names_the_device_in_a_header() {
    let body = r#"{"ts":"2024-05-01T10:00:01Z","motor":{"rpm":900},"on":true}"#;
    let cells = ["pump-7 +1000 motor.rpm=900.0 on=true"];
    stores("--mapping iot-hub", "", body, &cells);
    let routed = format!(
        r#"{{"EnqueuedTimeUtc":"2024-05-01T10:00:02.5Z","Properties":{{}},
            "SystemProperties":{{"connectionDeviceId":"fan-1"}},"Body":{body}}}"#
    );
    stores(
        "--mapping iot-hub",
        "",
        &routed,
        &["fan-1 +1000 motor.rpm=900.0 on=true"],
    );
    stores("--mapping iot-hub", "", r#"{"a":1}"#, &["! --record-time"]);
    stores(
        "--mapping iot-hub --record-time",
        "",
        r#"{"a":1}"#,
        &["pump-7 +60000 a=1.0"],
    );
}

#[test]
fn event_hubs_capture_has_the_message_in_its_body() {
    let event = r#"{"SequenceNumber":4,"Offset":"96","EnqueuedTimeUtc":"5/1/2024 10:00:03 AM",
        "SystemProperties":{},"Properties":{},"Body":"eyJkZXZpY2VJZCI6ImQxIiwidCI6Mn0="}"#;
    stores(
        "--mapping event-hubs-capture --record-time",
        "",
        event,
        &["d1 +3000 t=2.0"],
    );
}

#[test]
fn opc_publisher_has_three_layouts() {
    let network = r#"{"MessageId":"1","MessageType":"ua-data","Messages":[{"DataSetWriterId":"line-1",
        "Timestamp":"2024-05-01T10:00:09Z","Payload":{
          "Speed":{"Value":12.5,"SourceTimestamp":"2024-05-01T10:00:01Z"},
          "Mode":{"Value":{"Type":"String","Body":"auto"}}}}]}"#;
    stores(
        "--mapping opc-publisher",
        "",
        network,
        &[
            "device=pump-7,writer=line-1 +1000 Speed=12.5",
            "device=pump-7,writer=line-1 +9000 Mode='auto'",
        ],
    );
    let samples = r#"[{"NodeId":"ns=2;i=7","ApplicationUri":"urn:press","DisplayName":"Force",
        "Value":{"Value":3,"SourceTimestamp":"2024-05-01T10:00:02Z"}}]"#;
    stores(
        "--mapping opc-publisher",
        "",
        samples,
        &["device=pump-7,server=urn:press +2000 ns=2;i=7=3.0"],
    );
    let data_set = r#"{"DataSetWriterName":"w","Timestamp":"2024-05-01T10:00:00Z","Payload":{"On":{"Value":false}}}"#;
    stores(
        "--mapping opc-publisher",
        "",
        data_set,
        &["device=pump-7,name=w +0 On=false"],
    );
}

#[test]
fn lorawan_uplinks_have_a_decoded_payload() {
    let stack = r#"{"end_device_ids":{"device_id":"probe-3"},"received_at":"2024-05-01T10:00:01.5Z",
        "uplink_message":{"f_cnt":9,"decoded_payload":{"soil":{"ph":6.5}},"rx_metadata":[{"rssi":-90}]}}"#;
    stores(
        "--mapping the-things-network",
        "",
        stack,
        &["probe-3 +1500 soil.ph=6.5"],
    );
    let chirp = r#"{"time":"2024-05-01T12:00:00+02:00","deviceInfo":{"devEui":"0011"},"object":{"door":"open"},
        "rxInfo":[{"rssi":-70}]}"#;
    stores("--mapping chirpstack", "", chirp, &["0011 +0 door='open'"]);
}

#[test]
fn senml_has_base_fields_and_relative_times() {
    let pack = r#"[{"bn":"urn:dev:a:","bt":1.7145576e9,"bv":100,"n":"volts","v":1.5},
        {"n":"volts","t":-2,"v":2},{"bn":"urn:dev:b:","n":"lid","vb":true},{"u":"lx","t":0.25,"vs":"7"}]"#;
    let cells = [
        "urn:dev:a: +0 volts=101.5",
        "urn:dev:a: -2000 volts=102.0",
        "urn:dev:b: +0 lid=true",
        "urn:dev:b: +250 lx='7'",
    ];
    stores("--mapping senml", "", pack, &cells);
    let relative = r#"[{"n":"a","t":-5,"v":1},{"n":"a","v":2}]"#;
    stores("--mapping senml", "k", relative, &["! --record-time"; 2]);
    stores(
        "--mapping senml --record-time",
        "k",
        relative,
        &["k +55000 a=1.0", "k +60000 a=2.0"],
    );
}

#[test]
fn sparkplug_metrics_have_names_and_may_have_times() {
    let data = r#"{"timestamp":1714557600000,"seq":2,"metrics":[
        {"name":"Tank/Level","timestamp":1714557599000,"dataType":"Float","value":0.5},
        {"name":"Valve","dataType":"Boolean","value":true},{"alias":4,"value":1}]}"#;
    let cells = [
        "g/n/d -1000 Tank/Level=0.5",
        "g/n/d +0 Valve=true",
        "! no value for {name}",
    ];
    stores("--mapping sparkplug-b", "spBv1.0/g/DDATA/n/d", data, &cells);
    let raw = r#"{"timestamp":1714557600000,"metrics":[{"name":"s","datatype":3,"intValue":4294967295},
        {"name":"u","datatype":7,"intValue":4294967295}]}"#;
    let cells = ["g/n/ +0 s=-1.0", "g/n/ +0 u=4294967295.0"];
    stores("--mapping sparkplug-b", "spBv1.0/g/NDATA/n", raw, &cells);
    let flags = "--mapping sparkplug-b --decode payload";
    stores(flags, "spBv1.0/g/NDATA/n", raw, &cells);
}

#[test]
fn thingsboard_comes_from_devices_and_gateways() {
    let own = r#"[{"ts":1714557600000,"values":{"a":1}},{"ts":1714557601000,"values":{"a":2}}]"#;
    stores("--mapping thingsboard", "k", own, &["k +0 a=1.0", "k +1000 a=2.0"]);
    let gateway = r#"{"Meter A":[{"ts":1714557600000,"values":{"a":1}}],"B":[{"a":9}]}"#;
    stores(
        "--mapping thingsboard-gateway",
        "k",
        gateway,
        &["Meter A +0 a=1.0", "! has no time"],
    );
    stores(
        "--mapping thingsboard --record-time",
        "k",
        r#"{"a":1}"#,
        &["k +60000 a=1.0"],
    );
}

#[test]
fn home_automation_names_the_device_in_the_topic() {
    let tasmota = r#"{"Time":"2024-05-01T12:00:00","ENERGY":{"Power":[4,5]},"TempUnit":"C"}"#;
    let cells = ["tele/plug/SENSOR +0 ENERGY.Power.0=4.0 ENERGY.Power.1=5.0 TempUnit='C'"];
    stores(
        "--mapping tasmota --timezone Europe/Oslo",
        "tele/plug/SENSOR",
        tasmota,
        &cells,
    );
    for time in ["1714557600000", "\"2024-05-01T10:00:00Z\""] {
        let state = format!(r#"{{"last_seen":{time},"contact":false,"update":{{"state":"idle"}}}}"#);
        stores(
            "--mapping zigbee2mqtt",
            "zigbee2mqtt/door",
            &state,
            &["zigbee2mqtt/door +0 contact=false"],
        );
    }
}

#[test]
fn telegraf_gives_the_same_cells_in_both_formats() {
    let cells = ["disk,dev=sda,host=h +0 free=7.0 ro=false label='1'"];
    let line = "disk,host=h,dev=sda free=7i,ro=false,label=\"1\" 1714557600000000000";
    stores("--mapping telegraf", "", line, &cells);
    let metric = r#"{"fields":{"free":7,"ro":false,"label":"1"},"name":"disk","tags":{"host":"h","dev":"sda"},
        "timestamp":1714557600}"#;
    stores("--mapping telegraf-json", "", metric, &cells);
    stores(
        "--mapping telegraf-json",
        "",
        &format!(r#"{{"metrics":[{metric}]}}"#),
        &cells,
    );
}

#[test]
fn kafka_connect_wraps_values_and_keys() {
    let key = r#"{"schema":{"type":"string"},"payload":"d"}"#;
    let value = r#"{"schema":{"type":"struct","fields":[{"field":"a"}]},"payload":{"ts":1714557600000,"a":1}}"#;
    stores("--mapping kafka-connect", key, value, &["d +0 a=1.0"]);
    let change = r#"{"before":null,"after":{"id":3,"ts":1714557600000,"a":1},"op":"c","ts_ms":1714557609000}"#;
    stores("--mapping debezium --row {id}", "", change, &["3 +0 a=1.0"]);
    let delete = r#"{"before":{"id":3},"after":null,"op":"d","ts_ms":1714557609000}"#;
    stores("--mapping debezium", "k", delete, &["! no records"]);
    let decimals = r#"{"schema":{"type":"struct","fields":[{"field":"p","type":"array","items":
        {"name":"org.apache.kafka.connect.data.Decimal","parameters":{"scale":"2"}}}]},
        "payload":{"ts":1714557600000,"p":["BNI=","+y4="],"s":"BNI="}}"#;
    stores(
        "--mapping kafka-connect",
        "k",
        decimals,
        &["k +0 p.0=12.34 p.1=-12.34 s='BNI='"],
    );
}

/// The source of a shape, its mapping, a message, and its points.
const OTHERS: [(&str, &str, &str, &[&str]); 11] = [
    (
        "AWS IoT SiteWise",
        "--records payload.values --row {assetId} --column {propertyId} --values @.value.* \
         --time-column timestamp.timeInSeconds --time-unit s",
        r#"{"type":"PropertyValueUpdate","payload":{"assetId":"a1","propertyId":"p1","values":[
            {"timestamp":{"timeInSeconds":1714557601,"offsetInNanos":0},"quality":"GOOD","value":{"doubleValue":2}}]}}"#,
        &["a1 +1000 p1=2.0"],
    ),
    (
        "Home Assistant",
        "--row {entity_id} --time-column last_updated --columns state,attributes --unquote state \
         --rename attributes.*=meta:*",
        r#"{"entity_id":"sensor.hall","state":"19.5","attributes":{"unit":"C"},
            "last_changed":"2024-05-01T09:00:00+00:00","last_updated":"2024-05-01T10:00:00+00:00"}"#,
        &["sensor.hall +0 state=19.5 meta:unit='C'"],
    ),
    (
        "Shelly",
        "--records params --row {src} --time-unit s --exclude *.id",
        r#"{"src":"plus-1","method":"NotifyStatus","params":{"ts":1714557600.25,"switch:0":{"id":0,"apower":8}}}"#,
        &["plus-1 +250 switch:0.apower=8.0"],
    ),
    (
        "Prometheus' query API",
        "--records $.data.result[*].values[*] --row {metric.instance} --column {metric.__name__} \
         --time-column @[0] --time-unit s --values @[1] --unquote *",
        r#"{"data":{"result":[{"metric":{"__name__":"up","instance":"h"},
            "values":[[1714557600,"1"],[1714557615,"0"]]}]}}"#,
        &["h +0 up=1.0", "h +15000 up=0.0"],
    ),
    (
        "OpenTSDB",
        "--row {tags.host} --column {metric} --values value --time-unit s",
        r#"[{"metric":"sys.load","timestamp":1714557600,"value":3,"tags":{"host":"h"}}]"#,
        &["h +0 sys.load=3.0"],
    ),
    (
        "KairosDB",
        "--records $.datapoints[*] --row {tags.host} --column {name} --time-column @[0] --time-unit ms --values @[1]",
        r#"[{"name":"flow","datapoints":[[1714557600000,4],[1714557600500,5]],"tags":{"host":"h"}}]"#,
        &["h +0 flow=4.0", "h +500 flow=5.0"],
    ),
    (
        "Particle",
        "--decode data --row {coreid} --time-column published_at --values data",
        r#"{"event":"env","data":"{\"rh\":40}","coreid":"e00f","published_at":"2024-05-01T10:00:00.000Z"}"#,
        &["e00f +0 rh=40.0"],
    ),
    (
        "Cumulocity",
        "--row {source.id} --columns *.value --rename *.value=*",
        r#"{"source":{"id":"81"},"time":"2024-05-01T10:00:00Z","type":"t","c8y_Steam":{"T":{"value":99,"unit":"C"}}}"#,
        &["81 +0 c8y_Steam.T=99.0"],
    ),
    (
        "rtl_433",
        "--row {model}/{id} --timezone +02:00 --exclude mic",
        r#"{"time":"2024-05-01 12:00:00","model":"Rain","id":12,"rain_mm":0.4,"mic":"CRC"}"#,
        &["Rain/12 +0 rain_mm=0.4"],
    ),
    (
        "Google Pub/Sub push",
        "--decode message.data --row {message.attributes.deviceId} --time-column message.publishTime \
         --values message.data",
        r#"{"message":{"attributes":{"deviceId":"d"},"data":"eyJhIjoxfQ==","publishTime":"2024-05-01T10:00:00Z"}}"#,
        &["d +0 a=1.0"],
    ),
    (
        "CloudEvents",
        "--row {#header.site}{source} --values data",
        r#"{"specversion":"1.0","id":"1","source":"/lift/2","time":"2024-05-01T10:00:00Z","data":{"floor":3}}"#,
        &["oslo/lift/2 +0 floor=3.0"],
    ),
];

#[test]
fn other_shapes_need_only_a_mapping() {
    for (source, flags, message, points) in OTHERS {
        println!("{source}");
        stores(flags, "", message, points);
    }
}
