from scripts.generate.reference_docs import write

write()
