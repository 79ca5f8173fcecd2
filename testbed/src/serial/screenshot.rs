//! Draws a terminal's screen as an SVG image.

use vt100::{Cell, Color, Screen};

const CELL_WIDTH: usize = 9;
const CELL_HEIGHT: usize = 17;
/// The ANSI colours, from black to white.
const PALETTE: [&str; 8] = [
    "#111", "#f66", "#5d5", "#ec4", "#68f", "#d7d", "#5cd", "#ddd",
];

pub(super) fn svg(screen: &Screen) -> String {
    let (rows, columns) = screen.size();
    let (width, height) = (
        usize::from(columns) * CELL_WIDTH,
        usize::from(rows) * CELL_HEIGHT,
    );
    let mut image = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' \
         font-family='DejaVu Sans Mono,monospace' font-size='14.95' xml:space='preserve'>\n"
    );
    for row in 0..rows {
        let cells: Vec<_> = (0..columns).filter_map(|it| screen.cell(row, it)).collect();
        let (mut x, y) = (0, usize::from(row) * CELL_HEIGHT);
        for run in cells.chunk_by(|a, b| colours(a) == colours(b)) {
            let ((ink, paper), width) = (colours(run[0]), run.len() * CELL_WIDTH);
            let text = String::from_iter(run.iter().map(|cell| match cell.contents() {
                "" | " " => "\u{a0}",
                "<" => "&lt;",
                ">" => "&gt;",
                "&" => "&amp;",
                other => other,
            }));
            image += &format!(
                "<rect x='{x}' y='{y}' width='{width}' height='{CELL_HEIGHT}' fill='{paper}'/>\
                 <text x='{x}' y='{y}' dy='13' textLength='{width}' fill='{ink}'>{text}</text>\n"
            );
            x += width;
        }
    }
    image + "</svg>\n"
}

/// The foreground and the background.
fn colours(cell: &Cell) -> (&'static str, &'static str) {
    let colour = match cell.fgcolor() {
        Color::Idx(index) => PALETTE[usize::from(index % 8)],
        _ => PALETTE[7],
    };
    match cell.inverse() {
        true => (PALETTE[0], colour),
        false => (colour, PALETTE[0]),
    }
}
