//! A model of the files of one replica's staged copies (F5).

use catena_proto::message::{StatePage, StateRow};

use crate::replica::{StagedCopy, StagingOp, StagingResult};

#[derive(Clone, Debug, Default)]
pub(in crate::sim) struct StagedFiles {
    partial: Vec<StatePage>,
    complete: Option<(StagedCopy, Vec<StatePage>)>,
}

impl StagedFiles {
    /// Returns the complete copy at a start, and deletes the partial one.
    pub(in crate::sim) fn load(&mut self) -> Option<StagedCopy> {
        self.partial.clear();
        self.complete.as_ref().map(|(copy, _)| copy.clone())
    }

    pub(in crate::sim) const fn is_empty(&self) -> bool {
        self.partial.is_empty() && self.complete.is_none()
    }

    /// Iterates over the rows of the complete copy.
    pub(in crate::sim) fn rows(&self) -> impl Iterator<Item = &StateRow> {
        let chunks = self.complete.iter().flat_map(|(_, chunks)| chunks);
        chunks.flat_map(|chunk| &chunk.rows)
    }

    /// Runs an operation. Without `has_room`, a write fails.
    pub(in crate::sim) fn run(&mut self, op: StagingOp, has_room: bool) -> StagingResult {
        match op {
            StagingOp::Write(..) if !has_room => {
                StagingResult::WriteFailed("no storage space".to_owned())
            }
            StagingOp::Write(chain, chunk) => {
                let (copy, chunk_no) = (StagedCopy::new(chain, &chunk), chunk.page_no);
                if chunk_no == 0 {
                    self.partial.clear();
                }
                assert_eq!(self.partial.len() as u64, chunk_no, "F5: a copy has no gap");
                let is_last = chunk.last;
                self.partial.push(*chunk);
                if !is_last {
                    return StagingResult::Written(chunk_no);
                }
                self.complete = Some((copy.clone(), std::mem::take(&mut self.partial)));
                StagingResult::Complete(copy)
            }
            StagingOp::Read(chunk_no) => match &self.complete {
                Some((_, chunks)) => {
                    StagingResult::Read(Box::new(chunks[chunk_no as usize].clone()))
                }
                None => StagingResult::ReadFailed("no such file".to_owned()),
            },
            StagingOp::DiscardPartial => {
                self.partial.clear();
                StagingResult::Discarded
            }
            StagingOp::DiscardComplete => {
                self.complete = None;
                StagingResult::Discarded
            }
        }
    }
}
