"""A node on a request's route: it computes its layers and passes the rows on."""
