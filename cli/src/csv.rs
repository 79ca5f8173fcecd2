//! Lists as CSV (RFC 4180) that a spreadsheet opens without running formulas.

use crate::output::escaped;

/// One line per row, without a final line break.
pub(crate) fn table(headers: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let headers: Vec<String> = headers.iter().map(|it| (*it).to_owned()).collect();
    let line = |row: Vec<String>| row.iter().map(|it| cell(it)).collect::<Vec<_>>().join(",");
    let lines: Vec<_> = [headers].into_iter().chain(rows).map(line).collect();
    lines.join("\n")
}

/// A leading apostrophe keeps a cell text. Some locales split at semicolons, even inside quotes.
fn cell(text: &str) -> String {
    let inert = |part: &str| match part
        .trim_start_matches([' ', '"'])
        .starts_with(['=', '+', '-', '@'])
    {
        true => format!("'{part}"),
        false => part.to_owned(),
    };
    let parts: Vec<_> = escaped(text, &[]).split(';').map(inert).collect();
    format!("\"{}\"", parts.join(";").replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formulas_quotes_and_line_breaks_stay_inside_their_cell() {
        let row = ["=1+1", " @x", "a;=1", "say \"hi\",\nbye"].map(str::to_owned);
        assert_eq!(
            table(&["name"], [row.to_vec()].into_iter()),
            "\"name\"\n\"'=1+1\",\"' @x\",\"a;'=1\",\"say \"\"hi\"\",\\nbye\""
        );
    }
}
