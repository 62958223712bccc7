//! [`Sample`]: the first cells of some of a table's regions, and what they say about its storage and its types.

use crate::catalog::{MappedFamily, named_layout};
use crate::cell::Cell;
use crate::limits::{SAMPLED_REGIONS_MAX, SOURCE_PAGE_BYTES};
use crate::migrate::encodings::Encodings;
use crate::migrate::findings::Finding;
use crate::migrate::output::escaped;
use crate::migrate::shape::Shape;
use crate::migrate::source::{Source, SourceScan};
use crate::migrate::span::Span;
use crate::names::TableName;
use crate::pb;
use anyhow::Result;
use bytes::Bytes;
use tidemark_base::duration::format_duration;
use tidemark_client::{Compression, Family, Layout};

/// HBase reports sizes in these.
const MIB: f64 = (1 << 20) as f64;

pub(crate) struct Sample {
    families: Vec<FamilySample>,
    regions: usize,
    all_regions: usize,
    /// Whether it has every cell of the table.
    is_whole: bool,
}

struct FamilySample {
    schema: pb::ColumnFamilySchema,
    /// The family as it is in Tidemark, or as it would be created.
    mapped: MappedFamily,
    shape: Shape,
    encodings: Encodings,
}

impl Sample {
    /// `families` has each of the schema's. `inspect` sees the cells of each region.
    pub(crate) async fn read(
        source: &Source,
        name: &TableName,
        schema: &pb::TableSchema,
        families: &[MappedFamily],
        cuts: &[Bytes],
        mut inspect: impl FnMut(&[Cell]),
    ) -> Result<Sample> {
        let family = |schema: &pb::ColumnFamilySchema| {
            Some(FamilySample {
                mapped: families.iter().find(|family| family.hbase_name == schema.name)?.clone(),
                schema: schema.clone(),
                shape: Shape::default(),
                encodings: Encodings::new(),
            })
        };
        let spans = Span::between(&Bytes::new(), cuts);
        let step = spans.len().div_ceil(SAMPLED_REGIONS_MAX);
        let mut sample = Sample {
            families: schema.column_families.iter().filter_map(family).collect(),
            regions: 0,
            all_regions: spans.len(),
            is_whole: step == 1,
        };
        for span in spans.into_iter().step_by(step) {
            let mut scan = SourceScan::new(source, name, span);
            // HBase ends a page by the memory that it has touched, which can be many times its size.
            let mut page = Vec::new();
            let mut bytes = 0;
            while bytes < SOURCE_PAGE_BYTES
                && let Some(cells) = scan.next().await?
            {
                bytes += cells.iter().map(Cell::encoded_len).sum::<usize>() as u64;
                page.extend(cells);
            }
            sample.is_whole &= bytes < SOURCE_PAGE_BYTES;
            sample.regions += 1;
            inspect(&page);
            for family in &mut sample.families {
                let cells: Vec<&Cell> = page.iter().filter(|cell| cell.family == family.schema.name).collect();
                family.shape.add(&cells);
                cells.iter().for_each(|cell| family.encodings.add(&family.mapped, cell));
            }
        }
        Ok(sample)
    }

    /// Sets how a new family is stored.
    pub(crate) fn tune(&self, family: &mut Family) {
        if let Some(sample) = self.families.iter().find(|it| it.mapped.name == family.name) {
            (family.layout, family.compression) = (Some(sample.layout().0), Compression::Zstd);
        }
    }

    /// `existing` are the families that were in Tidemark before. `loads` are those of the table's regions in HBase.
    pub(crate) fn findings(&self, table: &str, existing: &[Family], loads: &[pb::RegionLoad]) -> Vec<Finding> {
        let cells: u64 = self.families.iter().map(|family| family.shape.cells).sum();
        let (regions, all) = (self.regions, self.all_regions);
        let text = format!("sampled {cells} cells from the start of {regions} of {all} regions");
        let (mut findings, mut bytes) = (vec![Finding::Note(text)], 0.0);
        for family in &self.families {
            let (name, (best, reason)) = (escaped(&family.schema.name), family.layout());
            let existing = existing.iter().find(|it| it.name == family.mapped.name);
            let layout = existing.map_or(best, |it| it.layout.unwrap_or(Layout::Cells));
            let mut text = format!("family {name} {}", family.describe(layout));
            if settings(layout) != settings(best) {
                text += &format!("; --create would choose {}", family.describe(best));
            }
            findings.push(Finding::Storage(format!("{text} ({reason})")));
            bytes += family.shape.expected_bytes(layout);
        }
        findings.push(Finding::Storage(match self.scale(loads) {
            Some(scale) => format!("expected size: about {} per replica", size_text(bytes * scale)),
            None => "expected size: unknown, because HBase has reported no sizes of its regions".to_owned(),
        }));
        for family in &self.families {
            findings.extend(family.encodings.findings(table, &family.mapped));
        }
        findings
    }

    /// How many times the sample the table is.
    fn scale(&self, loads: &[pb::RegionLoad]) -> Option<f64> {
        if self.is_whole {
            return Some(1.0);
        }
        let (mut in_files, mut plain) = (0, 0);
        for family in &self.families {
            in_files += family.shape.in_hbase.encoded_bytes(&family.schema);
            plain += family.shape.in_hbase.plain_bytes;
        }
        let share = |mib: u32, sampled_bytes: u64| f64::from(mib) * MIB / sampled_bytes as f64;
        let of_region = |load: &pb::RegionLoad| {
            share(load.store_uncompressed_size_mb(), in_files) + share(load.mem_store_size_mb(), plain)
        };
        let scale: f64 = loads.iter().map(of_region).sum();
        (scale > 0.0 && scale.is_finite()).then(|| scale.max(1.0))
    }
}

impl FamilySample {
    fn layout(&self) -> (Layout, &'static str) {
        let (layout, reason) = self.shape.layout(&self.schema);
        match named_layout(&self.schema) {
            Some(named) if (named == Layout::Cells) != (layout == Layout::Cells) => (named, "its attribute says so"),
            _ => (layout, reason),
        }
    }

    fn describe(&self, layout: Layout) -> String {
        if self.shape.cells == 0 {
            return settings(layout);
        }
        let bytes = self.shape.expected_bytes(layout) / self.shape.cells as f64;
        format!("{}, about {bytes:.1} bytes per cell", settings(layout))
    }
}

/// Formats a layout as a family's settings, in the syntax of the command line.
fn settings(layout: Layout) -> String {
    let Layout::Series { block } = layout else {
        return "layout=cells".to_owned();
    };
    let micros = block.map_or(tidemark_base::limits::SERIES_BLOCK_MICROS_DEFAULT, |it| {
        it.as_micros() as i64
    });
    format!("layout=series,block={}", format_duration(micros))
}

fn size_text(mut bytes: f64) -> String {
    for unit in ["bytes", "kB", "MB", "GB"] {
        if bytes < 1_000.0 {
            return format!("{bytes:.*} {unit}", usize::from(bytes < 10.0 && unit != "bytes"));
        }
        bytes /= 1_000.0;
    }
    format!("{bytes:.1} TB")
}
