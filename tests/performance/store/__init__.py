"""The store's query plans, and how many statements and rows its work takes."""
