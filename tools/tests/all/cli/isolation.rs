//! A faulty cell does not keep `zk` from printing the other cells.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::faulty_cell::{CellFault, DEADLINE, FaultyCells, LONG_DEADLINE};

async fn ls_prints_the_other_cells_and_exits_with_3(fault: CellFault) {
    let cells = FaultyCells::new(fault).await;
    cells.start_fault();
    let config = std::env::temp_dir().join(format!("{}.json", cells.root));
    std::fs::write(&config, &cells.config).unwrap();
    let ls = |deadline: Duration| {
        let mut zk = Command::new(env!("CARGO_BIN_EXE_zk"));
        let timeout = format!("{}ms", deadline.as_millis());
        zk.args(["--timeout", &timeout, "ls", "-d", &cells.at("*", "/a")]).stdin(Stdio::null());
        zk.env("ZK_CLIENT_CONFIG", &config).env("ZK_CLIENT_LOCAL_CELL", "nyc");
        tokio::task::spawn_blocking(move || zk.output())
    };
    let mut output = ls(DEADLINE).await.unwrap().unwrap();
    let is_late = |cell: &str| String::from_utf8_lossy(&output.stderr).contains(cell);
    if is_late("/zk/nyc") || is_late("/zk/sjc") {
        output = ls(LONG_DEADLINE).await.unwrap().unwrap();
    }
    let output_text = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(3), "{fault}: {errors}");
    assert_eq!(output_text, format!("{}\n{}\n", cells.at("nyc", "/a"), cells.at("sjc", "/a")));
    assert!(errors.contains("/zk/bad"), "{fault}: {errors}");
    // The system deletes the file if this fails.
    let _ = std::fs::remove_file(config);
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ls_prints_the_other_cells_beside_a_cell_that_is_black_holed() {
        ls_prints_the_other_cells_and_exits_with_3(CellFault::BlackHoled).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ls_prints_the_other_cells_beside_a_cell_that_is_stopped() {
        ls_prints_the_other_cells_and_exits_with_3(CellFault::Stopped).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ls_prints_the_other_cells_beside_a_cell_that_refuses() {
        ls_prints_the_other_cells_and_exits_with_3(CellFault::Refusing).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ls_prints_the_other_cells_beside_a_cell_that_is_slow() {
        ls_prints_the_other_cells_and_exits_with_3(CellFault::Slow).await;
    }
}
