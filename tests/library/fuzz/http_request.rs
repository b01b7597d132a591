//! Replays the committed corpus of the fuzz target `http_request`.

#[path = "../../../fuzz/checks/http_request.rs"]
mod checks;

#[test]
fn http_request_corpus_holds() {
    crate::fuzz::corpus::replay("http_request", &Vec::new(), 4, checks::check);
}
