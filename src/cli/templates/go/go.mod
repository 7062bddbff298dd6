module my_transform

go 1.27
