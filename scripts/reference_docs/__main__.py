from scripts.reference_docs import write

write()
