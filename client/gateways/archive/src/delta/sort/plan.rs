//! Chooses the next files of a partition to merge. The plan depends only on the files, so any run can continue it.
//!
//! A *step* takes overlapping files in the order of their first rows, as many as memory allows. The rows before the
//! first file that it leaves are then in their final place. The others go into smaller files, of which a later step
//! takes only those that it needs. A day of 2,200 files thus becomes about 35 sorted runs, and then one.

use crate::limits::{FOREIGN_ROW_GROUP_BYTES, LATE_RATIO, READER_BYTES, STEP_BYTES};
use delta_kernel::parquet::file::properties::DEFAULT_MAX_ROW_GROUP_ROW_COUNT;
use delta_kernel::scan::state::ScanFile;

#[derive(Clone)]
pub struct File {
    pub scan: ScanFile,
    /// `None` unless the file is known to be sorted, and to have `row_hex`.
    pub rows: Option<Span>,
    /// Tidemark has written the file.
    pub is_own: bool,
    /// This run has written the file.
    pub is_new: bool,
}

/// The first and the last row key of a file.
#[derive(Clone)]
pub struct Span {
    pub first: Vec<u8>,
    pub last: Vec<u8>,
}

#[derive(Clone, Copy)]
pub struct Sizes {
    /// The memory for the files that are open at a time.
    pub buffer_bytes: usize,
    /// The size of a final file.
    pub file_bytes: usize,
}

pub struct Step {
    /// In the order of their first rows.
    pub files: Vec<File>,
    /// A later step merges the rows from this key on again.
    pub final_before: Option<Vec<u8>>,
}

impl File {
    pub fn first(&self) -> &[u8] {
        self.rows.as_ref().map(|rows| rows.first.as_slice()).unwrap_or_default()
    }

    /// The records that no deletion vector marks, if the log has their number.
    pub fn records(&self) -> Option<u64> {
        let marked = self.scan.dv_info.cardinality().ok()?.unwrap_or(0);
        self.scan.stats.as_ref()?.num_records.checked_sub(marked)
    }

    fn last(&self) -> &[u8] {
        self.rows.as_ref().map(|rows| rows.last.as_slice()).unwrap_or_default()
    }

    fn bytes(&self) -> usize {
        self.scan.size as usize
    }

    fn is_full(&self, sizes: Sizes) -> bool {
        self.bytes() >= sizes.file_bytes / 2
    }

    /// The memory of its reader, which holds a whole row group, and a byte for each record of a deletion vector.
    fn reader_bytes(&self) -> usize {
        if self.rows.is_some() {
            return READER_BYTES;
        }
        let records = self.scan.stats.as_ref().map_or(0, |stats| stats.num_records as usize);
        let row_group = if self.is_own {
            self.bytes() / (records / DEFAULT_MAX_ROW_GROUP_ROW_COUNT).max(1)
        } else {
            self.bytes().min(FOREIGN_ROW_GROUP_BYTES)
        };
        let vector = if self.scan.dv_info.has_vector() { records } else { 0 };
        READER_BYTES + row_group + vector
    }
}

/// `None` if the partition needs no more work.
pub fn next_step(files: &[File], sizes: Sizes) -> Option<Step> {
    let unsorted = Vec::from_iter(files.iter().filter(|file| file.rows.is_none()));
    if !unsorted.is_empty() {
        let taken = take(&unsorted, sizes);
        let is_final = taken.len() == 1 || taken.len() == files.len();
        return Some(Step {
            files: taken,
            final_before: if is_final { None } else { Some(Vec::new()) },
        });
    }
    // The records that a deletion vector marks leave the storage only with their file.
    if let Some(file) = files.iter().find(|file| file.scan.dv_info.has_vector()) {
        return Some(Step {
            files: vec![file.clone()],
            final_before: None,
        });
    }
    let mut sorted = Vec::from_iter(files);
    sorted.sort_by_key(|&file| (file.first(), file.last()));
    next_merge(&sorted, sizes)
}

/// Merges the first sequence of files that overlap or are small.
fn next_merge(files: &[&File], sizes: Sizes) -> Option<Step> {
    let mut work: Vec<&File> = Vec::new();
    for group in overlapping(files) {
        let Some(late) = late_files(group, sizes) else {
            work.extend(group);
            continue;
        };
        if work.len() > 1 {
            break;
        }
        work.clear();
        if let Some(step) = next_merge(&late, sizes) {
            return Some(step);
        }
    }
    if work.len() < 2 {
        return None;
    }
    let taken = take(&work, sizes);
    let mut final_before = work.get(taken.len()).map(|next| next.first().to_vec());
    // Otherwise a row that fills more files than a step takes would stay in small files for ever.
    if let Some(bound) = &mut final_before
        && taken
            .iter()
            .any(|file| file.first() == bound.as_slice() && file.last() == bound.as_slice())
    {
        bound.push(0);
    }
    Some(Step {
        files: taken,
        final_before,
    })
}

/// Divides the files into groups that do not overlap. A row may continue from the end of one group into the next.
fn overlapping<'a, 'f>(files: &'a [&'f File]) -> Vec<&'a [&'f File]> {
    let mut groups = Vec::new();
    let mut start = 0;
    let mut reached: &[u8] = &[];
    for (index, file) in files.iter().enumerate() {
        if index > 0 && file.first() >= reached {
            groups.push(&files[start..index]);
            start = index;
        }
        reached = reached.max(file.last());
    }
    if start < files.len() {
        groups.push(&files[start..]);
    }
    groups
}

/// If the group is almost entirely one run of full files, returns the other files. Late readings arrive for weeks, and
/// would otherwise rewrite each day daily.
fn late_files<'f>(group: &[&'f File], sizes: Sizes) -> Option<Vec<&'f File>> {
    if let [only] = group {
        return only.is_full(sizes).then(Vec::new);
    }
    // Of two overlapping files, the one that ends first stays in the run. A file of late readings spans many others.
    let mut candidates = Vec::from_iter(0..group.len());
    candidates.retain(|index| group[*index].is_full(sizes) && !group[*index].is_new);
    candidates.sort_by_key(|index| group[*index].last());
    let mut is_in_run = vec![false; group.len()];
    let mut run_bytes = 0;
    let mut reached: &[u8] = &[];
    for index in candidates {
        if group[index].first() >= reached {
            is_in_run[index] = true;
            run_bytes += group[index].bytes();
            reached = group[index].last();
        }
    }
    let mut late = Vec::new();
    for (file, is_in_run) in group.iter().zip(is_in_run) {
        if !is_in_run {
            late.push(*file);
        }
    }
    let late_bytes: usize = late.iter().map(|file| file.bytes()).sum();
    (late_bytes * LATE_RATIO < run_bytes).then_some(late)
}

/// The first files, within the limits of a step. A file is open from its first row to its last.
fn take(files: &[&File], sizes: Sizes) -> Vec<File> {
    let mut taken: Vec<File> = Vec::new();
    let mut open: Vec<&File> = Vec::new();
    let mut bytes = 0;
    for &file in files {
        open.retain(|other| other.last() >= file.first());
        open.push(file);
        bytes += file.bytes();
        let memory: usize = open.iter().map(|file| file.reader_bytes()).sum();
        if (open.len() > 2 && memory > sizes.buffer_bytes) || (taken.len() >= 2 && bytes > STEP_BYTES) {
            break;
        }
        taken.push(file.clone());
    }
    taken
}
