//! The manual's copy of the gRPC example. `tests/cluster/stock_grpc` runs the example.

use crate::manual::generated::check;

const EXAMPLE: &str = include_str!("../../examples/grpc/transfer.py");

#[test]
fn the_guide_shows_the_grpc_example() {
    let block = format!("```python\n{EXAMPLE}```");
    check("docs/guide/other-languages.md", &[("transfer.py", block)]);
}
