//! Tests of error names, and the generator of docs/reference/errors.md.

use crate::{ErrorKind, Reason};
use std::path::Path;
use strum::{EnumMessage, IntoEnumIterator};

/// The sections of the reference page, each with its first reason.
const SECTIONS: &[(Reason, &str)] = &[
    (Reason::RequestInvalid, "Invalid requests"),
    (Reason::RowTooLarge, "Limits"),
    (Reason::TableNotFound, "Names"),
    (Reason::CellExpired, "Writes"),
    (Reason::NodeBusy, "Overload and timeouts"),
    (Reason::NotLeader, "Tablets and storage"),
    (Reason::CatalogNotReady, "Catalog and nodes"),
    (Reason::PeerNotFound, "Replication"),
    (Reason::NotPrimary, "Disaster recovery"),
    (Reason::AccessDenied, "Security"),
    (Reason::OptionsInvalid, "Client library"),
    (Reason::Internal, "Other"),
];

const INTRODUCTION: &str = "\
# Errors

<!-- Generated from proto/base/src/error.rs and reason.rs. Do not edit; run `./x docs`. -->

Every error has a **kind**, which determines what the caller should do, and a **reason**, which identifies the cause.
It also has a message and, where they apply, the affected object, a suggested action and a retry delay. Match on the
kind or the reason, never on the message. One reason can occur with several kinds; the kind decides whether a retry is
safe.

Over gRPC, the status details contain a `google.rpc.ErrorInfo` with the domain `tidemark`, the reason, and the kind in
its metadata. A retry delay is sent as `google.rpc.RetryInfo`.
";

fn table_row(name: &str, documentation: Option<&str>) -> String {
    let text = documentation.unwrap_or_else(|| panic!("{name} has no doc comment"));
    format!("| `{name}` | {} |\n", text.lines().collect::<Vec<_>>().join(" "))
}

fn reference_page() -> String {
    let mut page = format!("{INTRODUCTION}\n## Kinds\n\n| Kind | What to do |\n|---|---|\n");
    page.extend(ErrorKind::iter().map(|kind| table_row(kind.name(), kind.get_documentation())));
    page += "\n## Reasons\n";
    for reason in Reason::iter() {
        if let Some((_, title)) = SECTIONS.iter().find(|(first, _)| *first == reason) {
            page += &format!("\n### {title}\n\n| Reason | Cause and next step |\n|---|---|\n");
        }
        page += &table_row(reason.name(), reason.get_documentation());
    }
    page
}

#[test]
fn reference_page_is_current() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference");
    let path = directory.join("errors.md");
    let page = reference_page();
    if std::env::var("UPDATE").is_ok_and(|value| value == "1") {
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(&path, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|stored| stored == page);
    assert!(
        is_current,
        "docs/reference/errors.md is out of date; run this test with UPDATE=1"
    );
}

#[test]
fn reason_names_round_trip() {
    for reason in Reason::iter() {
        assert_eq!(Reason::from_name(reason.name()), reason);
        assert_eq!(reason.to_string(), reason.name());
    }
    assert_eq!(Reason::NotACounter.name(), "NOT_A_COUNTER");
    for unknown in ["", "ADDED_IN_A_LATER_RELEASE", "table_not_found"] {
        assert_eq!(Reason::from_name(unknown), Reason::Unrecognized);
    }
}

#[test]
fn kind_names_round_trip() {
    for kind in ErrorKind::iter() {
        assert_eq!(ErrorKind::from_name(kind.name()), Some(kind));
    }
    assert_eq!(ErrorKind::FailedPrecondition.name(), "FAILED_PRECONDITION");
    assert_eq!(ErrorKind::from_name("ADDED_IN_A_LATER_RELEASE"), None);
}
