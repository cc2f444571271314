//! `meshctl datapath explain`.

use std::io::Write as _;
use std::net::SocketAddr;

use anyhow::Result;
use mesh_common::header::proto;
use serde_json::json;

use super::super::names::Names;
use super::super::table::{self, Output, Table};
use super::{interface_name, interface_number};
use crate::datapath::Pins;
use crate::datapath::observability::event_reader::verdict_name;
use crate::datapath::observability::explain::{ExplainRequest, explain};

#[derive(clap::Args)]
pub(super) struct Args {
    /// Source ADDRESS:PORT (IPv6 addresses in brackets).
    #[arg(value_parser = socket_address)]
    src: SocketAddr,
    /// Destination ADDRESS:PORT.
    #[arg(value_parser = socket_address)]
    dst: SocketAddr,
    /// Transport protocol.
    #[arg(value_enum, default_value_t)]
    proto: Proto,
    /// Ingress point: `underlay`, an interface (`lo` for host processes), the address of a local task, or the VTEP
    /// address of a peer that sends VXLAN (default: the local task or host that owns the source address, else the
    /// underlay).
    #[arg(long)]
    from: Option<String>,
    /// Simulate a packet of an established TCP connection instead of a SYN.
    #[arg(long)]
    midflow: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
enum Proto {
    #[default]
    Tcp,
    Udp,
}

fn socket_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|error| format!("{error}; `meshctl explain` takes the names of services"))
}

pub(super) fn run(args: Args, pins: &Pins, names: Option<Names>) -> Result<()> {
    let request = ExplainRequest {
        src: args.src,
        dst: args.dst,
        proto: match args.proto {
            Proto::Tcp => proto::TCP,
            Proto::Udp => proto::UDP,
        },
        midflow: args.midflow,
        from: args.from,
    };
    let answer = explain(pins, &request, &interface_name, &interface_number)?;
    table::to_stdout(|out| match args.output {
        Output::Json => {
            let lines: Vec<_> =
                answer.lines.iter().map(|line| json!({ "about": line.about, "text": line.text })).collect();
            let reason = answer.reason.map(|reason| reason.name());
            let document = json!({ "verdict": verdict_name(answer.verdict), "reason": reason, "lines": lines });
            writeln!(out, "{document:#}")?;
            Ok(())
        }
        Output::Table => {
            let mut columns = Table::new(out);
            for line in &answer.lines {
                let text = names.as_ref().map_or_else(|| line.text.clone(), |names| names.annotate(&line.text));
                columns.push_cells([heading(line.about), &text])?;
            }
            Ok(columns.finish()?)
        }
    })
}

/// The label of a line in the table. JSON has the key, which scripts match.
fn heading(about: &str) -> &str {
    match about {
        "way out" => "egress",
        "leaves as" => "output",
        "counts" => "counters",
        "differs" => "mismatch",
        other => other,
    }
}
