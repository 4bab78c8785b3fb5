"""What this node reports of its models and their holders: it fills the documents of `meshd.status`."""
