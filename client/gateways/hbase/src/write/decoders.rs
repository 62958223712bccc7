//! Takes a request as far as is possible without Tidemark, for tests/decoders.

use crate::catalog::MappedFamily;
use crate::cell::Cell;
use crate::exception::Result;
use crate::pb;
use crate::write::plan::{Destination, Plan, Step};
use tidemark_client::ColumnTypes;

/// Plans the request for a table with the family `f`, and evaluates each write against the row `stored`.
pub(crate) fn plan(request: &pb::MultiRequest, cells: &[Cell], stored: &[Cell]) -> Result<()> {
    let families = &[MappedFamily {
        hbase_name: "f".into(),
        name: "f".to_owned(),
        max_versions: None,
        ttl: None,
        types: ColumnTypes::all(tidemark_client::ValueType::Bytes),
    }];
    let destinations = vec![Ok(Some(Destination { table: 0, families })); request.region_action.len()];
    let plan = Plan::new(request, cells, &destinations)?;
    std::hint::black_box(plan.stages());
    for step in &plan.steps {
        if let Step::Write { write, .. } = step {
            let _ = std::hint::black_box((write.to_rules(families), write.to_predicate(families)));
            let _ = std::hint::black_box((write.read_filter(families), write.resolve(stored)));
        }
    }
    Ok(())
}
